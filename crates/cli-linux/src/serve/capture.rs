//! Turns the output of an action into its progress, its result and its error. Does no I/O.
//!
//! Invariant: the memory is bounded, however much an action prints.

use regent_client::ActionResult;
use regent_types::command::MAX_JSON_BYTES;
use regent_types::json_text;
use serde_json::Value;

/// Bytes at the end of an output that are kept for its last lines.
const MAX_TAIL_BYTES: usize = 4_096;
/// Number of lines in an error.
const MAX_ERROR_LINES: usize = 10;
/// Characters of those lines. The cluster stores 2,000 of an error, and would cut off its end.
const MAX_ERROR_CHARS: usize = 1_800;

/// Output of one action.
#[derive(Default)]
pub(super) struct Capture {
    /// Standard output, until it is too long for a result.
    stdout: Vec<u8>,
    stdout_bytes: usize,
    stdout_tail: Tail,
    stderr_tail: Tail,
}

impl Capture {
    pub(super) fn add_stdout(&mut self, bytes: &[u8]) {
        self.stdout_bytes = self.stdout_bytes.saturating_add(bytes.len());
        if !self.is_too_long() {
            self.stdout.extend_from_slice(bytes);
        }
        self.stdout_tail.add(bytes);
    }

    /// Returns the last line, if these bytes have ended one.
    pub(super) fn add_stderr(&mut self, bytes: &[u8]) -> Option<String> {
        let Some(end) = bytes.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')) else {
            self.stderr_tail.add(bytes);
            return None;
        };
        self.stderr_tail.add(&bytes[..end]);
        let line = self.stderr_tail.lines().pop();
        self.stderr_tail.add(&bytes[end..]);
        line
    }

    /// Returns JSON as it was printed, `null` for no output, and all else as a string without the last line break.
    pub(super) fn result(&self) -> ActionResult {
        if self.is_too_long() {
            let bytes = self.stdout_bytes;
            return ActionResult::Omitted(format!("has {bytes} bytes; the maximum is {MAX_JSON_BYTES}"));
        }
        let text = String::from_utf8_lossy(&self.stdout);
        let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
        if text.is_empty() {
            return ActionResult::Json(Value::Null.to_string());
        }
        if json_text::check(text, usize::MAX).is_ok() {
            return ActionResult::Json(text.trim_ascii().to_owned());
        }
        let line = text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n'));
        ActionResult::Json(Value::from(line.unwrap_or(text)).to_string())
    }

    /// Appends the last lines of standard error to a summary. If it is empty, appends those of standard output.
    pub(super) fn error(&self, summary: &str) -> String {
        let mut lines = self.stderr_tail.lines();
        if lines.is_empty() {
            lines = self.stdout_tail.lines();
        }
        if lines.is_empty() {
            return summary.to_owned();
        }
        let text = lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n");
        let excess = text.chars().count().saturating_sub(MAX_ERROR_CHARS);
        format!("{summary}: {}", text.chars().skip(excess).collect::<String>())
    }

    /// The last line break does not count, because it is no part of the result.
    fn is_too_long(&self) -> bool {
        self.stdout_bytes > MAX_JSON_BYTES + "\r\n".len()
    }
}

/// The end of an output.
#[derive(Default)]
struct Tail(Vec<u8>);

impl Tail {
    fn add(&mut self, bytes: &[u8]) {
        self.0
            .extend_from_slice(&bytes[bytes.len().saturating_sub(MAX_TAIL_BYTES)..]);
        self.0.drain(..self.0.len().saturating_sub(MAX_TAIL_BYTES));
    }

    /// Returns the lines that are not blank. A carriage return also ends one, as in progress bars.
    fn lines(&self) -> Vec<String> {
        let text = String::from_utf8_lossy(&self.0);
        let lines = text.split(['\n', '\r']).map(str::trim_end);
        lines.filter(|line| !line.is_empty()).map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_stays_json_and_other_output_becomes_a_string() {
        let cases: [(&[u8], &str); 10] = [
            (b"", "null"),
            (b"\n", r#""""#),
            (b"hello\n", r#""hello""#),
            (b" a\r\nb\r\n", r#"" a\r\nb""#),
            (b"two\n\n", r#""two\n""#),
            (b"1.10\n", "1.10"),
            (
                b"{\"z\": 1, \"a\": 12345678901234567890123}\n",
                r#"{"z": 1, "a": 12345678901234567890123}"#,
            ),
            (b"\xef\xbb\xbf[1]\r\n", "[1]"),
            (b"{}\n{}\n", r#""{}\n{}""#),
            (b"caf\xe9\0", "\"caf\u{fffd}\\u0000\""),
        ];
        for (printed, json) in cases {
            let mut capture = Capture::default();
            printed.chunks(1).for_each(|byte| capture.add_stdout(byte));
            assert_eq!(capture.result(), ActionResult::Json(json.to_owned()));
        }
    }

    #[test]
    fn progress_is_the_last_complete_line() {
        let mut capture = Capture::default();
        assert_eq!(capture.add_stderr(b"gr\xc3"), None);
        assert_eq!(capture.add_stderr(b"\xbcn\nne").unwrap(), "grün");
        assert_eq!(capture.add_stderr(b"xt\r\n\n").unwrap(), "next");
        assert_eq!(capture.add_stderr(b"10%\r20%\r3").unwrap(), "20%");
    }

    #[test]
    fn long_output_is_bounded_and_its_error_has_the_end() {
        let mut capture = Capture::default();
        assert_eq!(capture.error("failed"), "failed");
        for _ in 0..200 {
            capture.add_stdout(&[b'x'; 10_000]);
        }
        capture.add_stdout(b"the cause\n");
        assert!(capture.stdout.len() <= MAX_JSON_BYTES);
        assert!(
            matches!(capture.result(), ActionResult::Omitted(why) if why.starts_with("has 2000010 bytes"))
        );
        let error = capture.error("failed");
        assert!(error.len() < 2_000 && error.ends_with("xthe cause"), "{error}");

        for line in 1..=1_000 {
            capture.add_stderr(format!("{line}\n").as_bytes());
        }
        assert!(capture.error("failed").starts_with("failed: 991\n992\n"));
    }
}
