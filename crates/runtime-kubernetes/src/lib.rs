//! Kubernetes runtime: runs each session as a StatefulSet with one pod. The StatefulSet owns a Secret with the variables, a Service
//! for the ports and a network policy. The home is a `PersistentVolumeClaim` ("claim") without an owner.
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
//! | `record`, `pods`, `workload`, `problem` | read the state of a session from its StatefulSet and pods; pure |
//! | `startup`, `transitions` | wait until a pod runs; change the phase of a session |
//! | `ports`, `forward` | connect to ports of pods |
//! | `logs`, `exec`, `input` | read the logs of pods; start programs in them |
//! | `usage` | measures a pod from its inside |
//! | `websocket` | connections to programs and ports through the API server |
//! | `watch`, `monitor`, `object_cache` | follow changes, and report exits and replaced pods |
//! | `fence`, `fenced_write` | reject writes of former leaders |
//! | `api`, `backend` | requests to the API server; state that all of these share |
//!
//! All state is stored in the Kubernetes objects, so any replica of the agent can find, adopt and stop a session that
//! another one started. The annotation `regent.dev/phase` of a StatefulSet holds the phase of its session. The phase
//! determines the number of pods, and one patch changes both.
//!
//! # Fencing
//!
//! A `ConfigMap` stores the highest fencing token. A takeover only raises it, and every action reads it first. A former leader may
//! have passed that check, and its next request can arrive at any time. Three rules make such a request harmless:
//!
//! 1. Objects are changed and deleted only at the resource version that was read. A leader marks an object with its token before
//!    it relies on it. That changes the version, so the late request has either been seen, or it is rejected.
//! 2. A creation has no such condition, so a StatefulSet is created without a pod. It gets one only after another check of the
//!    fence. A late creation leaves an empty StatefulSet, which the new leader lists and removes.
//! 3. Before a session gets a pod, the leader marks all other StatefulSets of its home, and waits until none has a pod.
//!
//! # Exits
//!
//! A session ends when its container exits, whatever the exit code. The kubelet restarts such a container immediately,
//! so the runtime scales the StatefulSet to zero as soon as it sees the exit; the program may have started a second time by then.
//! The runtime misses an exit if the kubelet removes the exited container before reporting it. The program then runs again.
//!
//! A pod that is deleted or evicted does not end the session. Kubernetes replaces it once it has stopped, and the runtime reports a
//! restart. A pod on a dead machine is never known to have stopped, so its session waits for an operator. If a machine reboots and
//! keeps the pod, the container did exit. If containerd reports an unknown exit, the session counts as missing and starts again.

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
