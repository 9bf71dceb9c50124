//! Parses options such as `--memory` and `--disk`.

use regent_types::Memory;

/// Numbers without a unit below this are rejected: one mebibyte, less than any program needs.
const MIN_BYTES: u64 = 1 << 20;
/// From this number on, the error suggests mebibytes instead of gibibytes.
const SUGGEST_MEBIBYTES_FROM: u64 = 64;

/// Parses a memory size such as `512Mi`. Rejects small numbers without a unit, which would mean bytes.
pub fn parse(text: &str) -> Result<Memory, String> {
    let memory: Memory = text.parse()?;
    let has_unit = text.contains(|character: char| character.is_ascii_alphabetic());
    if has_unit || !(1..MIN_BYTES).contains(&memory.0) {
        return Ok(memory);
    }
    let unit = if memory.0 < SUGGEST_MEBIBYTES_FROM {
        "Gi"
    } else {
        "Mi"
    };
    Err(format!("{text} is {text} bytes; did you mean {text}{unit}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_size_without_unit_is_rejected() {
        assert_eq!(parse("512").unwrap_err(), "512 is 512 bytes; did you mean 512Mi?");
        assert!(parse("2").unwrap_err().contains("2Gi?"));
        for (text, bytes) in [("512Mi", 512 << 20), ("0", 0), ("536870912", 512 << 20)] {
            assert_eq!(parse(text), Ok(Memory(bytes)));
        }
    }
}
