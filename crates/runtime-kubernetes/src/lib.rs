//! Kubernetes runtime: runs each session as a pod that Kubernetes never restarts. A ConfigMap is the record of the session. It owns
//! the pod, a Secret with the variables, a Service for the ports and a network policy. The home is a `PersistentVolumeClaim`
//! ("claim") without an owner.
//!
//! | modules | job |
//! | --- | --- |
//! | `runtime`, `options` | public API: [`KubernetesRuntime`] and its [`KubernetesOptions`] |
//! | `start`, `stop`, `hibernate`, `homes` | actions on sessions and their homes |
//! | `manifests`, `pod_spec`, `security` | translate a start request into Kubernetes objects; pure |
//! | `pod_template`, `merge`, `permissions` | apply the patches of agent and template, and check the result; pure |
//! | `home_user` | init containers for a home whose user changes; pure |
//! | `policies` | network policies that keep users apart |
//! | `names` | names, labels and annotations |
//! | `record`, `pods`, `workload`, `problem` | read the state of a session from its ConfigMap and pods; pure |
//! | `pod_creation`, `startup`, `transitions` | create a pod; wait until it runs; change the phase of a session |
//! | `ports`, `forward` | connect to ports of pods |
//! | `logs`, `exec`, `input` | read the logs of pods; start programs in them |
//! | `usage` | measures a pod from its inside |
//! | `websocket` | connections to programs and ports through the API server |
//! | `watch`, `monitor`, `object_cache` | follow changes, and report exits and evictions |
//! | `fence`, `fenced_write` | reject writes of former leaders |
//! | `api`, `backend` | requests to the API server; state that all of these share |
//!
//! All state is stored in the Kubernetes objects, so any replica of the agent can find, adopt and stop a session that
//! another one started. The annotation `regent.dev/phase` of a ConfigMap holds the phase of its session, and `regent.dev/pod` the
//! uid of its pod.
//!
//! # Fencing
//!
//! A ConfigMap stores the highest fencing token. A takeover only raises it, and every action reads it first. A former leader may
//! have passed that check, and its next request can arrive at any time. Three rules make such a request harmless:
//!
//! 1. Objects are changed and deleted only at the resource version that was read. A leader marks an object with its token before
//!    it relies on it. That changes the version, so the late request has either been seen, or it is rejected.
//! 2. A creation has no such condition, so a pod is created with a scheduling gate, which keeps it from running. The gate opens
//!    only after the ConfigMap names the pod. A late creation leaves a pod that never runs, and that the next start deletes.
//! 3. A pod is named after its home, so the API server allows only one for each home.
//!
//! # Exits
//!
//! Only the control plane starts a program again. The pod of an exited container stays until an agent has stored the exit, so no
//! result is lost while the agent is down. [`Workload::exit`](workload::Workload::exit) decides how a pod has ended:
//!
//! | the pod | exit |
//! | --- | --- |
//! | has a container that exited by itself | that of the container |
//! | was seen being deleted, evicted or rebooted while its program had not exited | `Evicted`: the control plane starts the session again |
//! | is gone, and no replica saw how | `Removed`: a failure, because the program may have failed before |
//!
//! A pod on a dead machine is never known to have stopped, so the next start on its home waits for an operator.

#![cfg(feature = "enabled")]

mod allowed_fields;
mod api;
mod backend;
mod exec;
mod fence;
mod fenced_write;
mod folders;
mod forward;
mod hibernate;
mod home_user;
mod homes;
mod input;
mod logs;
mod manifests;
mod merge;
mod monitor;
mod names;
mod object_cache;
mod options;
mod permissions;
mod pod_creation;
mod pod_spec;
mod pod_template;
mod pods;
mod policies;
mod ports;
mod problem;
mod record;
mod runtime;
mod security;
mod start;
mod startup;
mod stop;
#[cfg(test)]
mod test_spec;
mod transitions;
mod usage;
mod watch;
mod websocket;
mod workload;

pub use options::KubernetesOptions;
pub use permissions::Permission;
pub use runtime::KubernetesRuntime;
