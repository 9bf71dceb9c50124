//! Embeds the files of the web console. `build.rs` builds and compresses them.
//!
//! Without npm, `index.html` is the only file, and says how to get the console.

/// The files: path below `/console/`, and content compressed with gzip.
pub static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
