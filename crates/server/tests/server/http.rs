//! Tests the REST API of a single node that keeps its log in memory, over a real socket.
//!
//! Each test starts its own node on free ports, so that tests run in parallel and in any order.

mod access;
mod access_lists;
mod accounts;
mod agent_token;
mod agents;
mod bytes;
mod changes;
mod console;
mod events;
mod fleets;
mod issuer;
mod leases;
mod limits;
mod roles;
mod sessions;
mod sign_in;
mod surface;
mod unchanged;
mod users;
mod vendors;
mod waiting;
