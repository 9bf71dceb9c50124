//! Kubernetes runtime: runs each session as a Deployment with one pod, a Service for its ports, a network policy and a
//! `PersistentVolumeClaim` for its home.
//!
//! | modules | job |
//! | --- | --- |
//! | `runtime`, `options` | public API: [`KubernetesRuntime`] and its [`KubernetesOptions`] |
//! | `start`, `stop`, `hibernate`, `homes` | actions on sessions and their homes |
//! | `manifests`, `pod_template`, `security` | translate a start request into Kubernetes objects; pure |
//! | `policies` | network policies that keep users apart |
//! | `names` | names, labels and annotations |
//! | `record`, `pods`, `workload`, `problem` | read the state of a session from its Deployment and pods; pure |
//! | `startup`, `transitions` | wait until a pod runs; change the phase of a session |
//! | `ports`, `forward` | connect to ports of pods |
//! | `logs`, `exec`, `input` | read the logs of pods; start programs in them |
//! | `usage` | measures a pod from its inside |
//! | `websocket` | connections to programs and ports through the API server |
//! | `watch`, `monitor`, `object_cache` | follow changes and report exits and problems |
//! | `fence`, `fenced_write` | reject writes of former leaders |
//! | `api`, `backend` | requests to the API server; state that all of these share |
//!
//! All state is stored in the Kubernetes objects, so any replica of the agent can find, adopt and stop a session that
//! another one started. The annotation `regent.dev/phase` of a Deployment holds the phase of its session. The phase
//! determines the number of pods, and one patch changes both.
//!
//! # Fencing
//!
//! A `ConfigMap` stores the highest fencing token. A new leader raises it before its first action, and every action
//! reads it first and rejects an older token. [`take_over`](regent_runtime::Runtime::take_over) then writes the new token
//! to every object. Existing objects are changed and deleted only at the resource version that was read, and only if
//! their token is not newer. If a former leader read the `ConfigMap` before the takeover, the API server therefore
//! rejects its write, because the object has a newer version.
//!
//! Such a delayed call can still do the following between reading the `ConfigMap` and its next request:
//!
//! - It can create one Deployment under an unused name, with its other objects. The new leader finds them by label
//!   in its next `list`, and adopts or removes them.
//! - It can delete a pod that has lost its Deployment, or shorten the grace period of a pod that is being deleted.
//!
//! It cannot change anything that runs under the new leader.
//!
//! # Exits
//!
//! A session ends when its container exits, whatever the exit code. A Deployment restarts such a container immediately,
//! so the runtime scales it to zero as soon as it sees the exit; the program may have started a second time by then.
//! The runtime misses an exit if the kubelet removes the exited container before reporting it. The program then runs again.
//!
//! A pod that is deleted, evicted or lost with its node does not end the session, because Kubernetes replaces it. Until
//! then the runtime reports the problem. If a node reboots and keeps the pod, the container did exit. If containerd
//! reports an unknown exit, the session counts as missing and starts again. Any other exit ends the session.

#![cfg(feature = "enabled")]

mod api;
mod backend;
mod exec;
mod fence;
mod fenced_write;
mod forward;
mod hibernate;
mod homes;
mod input;
mod logs;
mod manifests;
mod monitor;
mod names;
mod object_cache;
mod options;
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
pub use runtime::KubernetesRuntime;
