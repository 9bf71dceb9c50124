//! Entry points that take arbitrary bytes, for fuzz targets and property tests (`tests/decoders`). Not part of the public
//! API.

pub use regent_node::gateway::fuzzing::{agent_frames, conversation};
pub use regent_rest::fuzzing::{bodies, body, parameters, parameters_samples};
