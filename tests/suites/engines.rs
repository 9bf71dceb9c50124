//! The suite `engines`: the agent on Docker, and Compose, Swarm and systemd as `deploy/` ships them.

mod compose;
mod docker;
mod homes;
mod swarm;
mod systemd;
