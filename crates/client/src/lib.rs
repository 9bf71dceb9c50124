//! Client library for the REST API of a Regent cluster.
//!
//! Regent is a highly available control plane: it runs sessions through agents and grants leases. This crate contains
//! three main types:
//!
//! - [`Client`] calls the REST API: sessions, agents, commands, leases, templates, users and events.
//! - [`CustomAgent`] executes commands with your own handlers, on the one replica that leads. [`Enrolment`] gets its token.
//! - [`LeaderElector`] elects one leader among several copies of a program, by means of a lease.
//!
//! # Examples
//!
//! Start a session and run a program in it. [`types`] has the types of all requests and responses.
//!
//! ```no_run
//! use regent_client::Client;
//! use regent_client::types::session::CreateSession;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let nodes = ["https://10.0.0.1:8000", "https://10.0.0.2:8000", "https://10.0.0.3:8000"];
//! let client = Client::new(nodes, std::env::var("REGENT_TOKEN").ok())?;
//! let request = CreateSession::new("sleep".parse()?).env("GREETING", "hello");
//! let session = client.start_session(&request).await?;
//! let output = client.run(&session.name, ["printenv", "GREETING"]).await?;
//! assert_eq!(output.stdout, b"hello\n");
//! client.delete_session(&session.name).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Run a job on one machine at a time:
//!
//! ```no_run
//! use regent_client::{Client, LeaderElector};
//! use regent_client::types::LeaseName;
//!
//! # async fn run_job() {}
//! # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! let elector = LeaderElector::new(client, LeaseName::new("jobs/nightly")?, "machine-1");
//! let leadership = elector.campaign().await?; // waits until this program is the leader
//! tokio::select! {
//!     () = run_job() => leadership.resign().await?,
//!     status = leadership.invalidated() => println!("no longer the leader: {status:?}"),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Retries
//!
//! Every node serves every request. If a node is down, knows no leader or has no quorum, the client repeats the
//! request on the next node until the [timeout](Client::with_timeout) ends. Retries are safe: requests that are not
//! idempotent carry an idempotency key, with which the cluster applies them once. If a call fails,
//! [`Error::is_outcome_unknown`] tells whether the cluster may have applied it nevertheless.
//!
//! # Newer servers
//!
//! The client ignores unknown fields. Unknown states and error codes become the variant `Unknown` of their enum, and such
//! an error is retried according to its HTTP status. Unknown kinds of events are passed on.
//!
//! # Runtime
//!
//! All calls need a Tokio runtime with timers and I/O. `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` are respected.

#![warn(clippy::missing_errors_doc)]

mod acquire;
mod agents;
mod auth;
mod client;
pub mod clock;
mod cluster;
mod commands;
mod connect;
pub mod custom_agent;
pub mod elector;
pub mod enrolment;
pub mod error;
mod event_stream;
mod events;
mod files;
pub mod guard;
mod hedge;
mod homes;
mod leases;
mod logs;
mod members;
pub mod page;
mod ports;
mod program;
mod providers;
mod raw;
mod request;
mod retries;
mod rollouts;
mod saves;
mod secrets;
mod send;
mod sessions;
mod set_up;
mod sse;
mod templates;
mod tokens;
mod users;
mod waiting;
mod websocket;

pub use agents::AgentFilter;
pub use client::{Client, Consistency};
pub use commands::{CommandFilter, FollowedCommand};
pub use connect::{is_exposed, parse_server, proxy_settings};
pub use custom_agent::{ActionResult, CustomAgent, HandlerError, ReceivedCommand};
pub use elector::{LeaderElector, Leadership, LeadershipStatus, LossReason};
pub use enrolment::{Credentials, Enrolment, EnrolmentError};
pub use error::Error;
pub use events::EventFilter;
pub use homes::{Export, SavePart};
pub use leases::{Leader, LeaseState};
pub use logs::LogOptions;
pub use members::{Announcement, MemberLearner};
pub use page::Page;
pub use program::{Output, ProgramEvent, ProgramInput, ProgramOutput};
pub use providers::DevicePoll;
pub use regent_dial::{Backoff, Proxies};
pub use regent_tls::{ClientCertificate, ClientConfig, Trust};
pub use regent_types as types;
pub use sessions::{SessionFilter, WithEtag};
pub use websocket::{NodeStream, WebSocket, WebSocketError};
