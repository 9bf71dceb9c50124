//! Reads input files of commands. `-` means standard input, and pipes such as `<(...)` of a shell are supported.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Returns whether a path means standard input or output.
pub(crate) fn is_standard(path: &Path) -> bool {
    path == Path::new("-")
}

/// Opens a file for sequential reading.
pub(crate) fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    if is_standard(path) {
        Ok(Box::new(io::stdin()))
    } else {
        Ok(Box::new(File::open(path)?))
    }
}

/// Reads a file as text.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(open(path)?)
}
