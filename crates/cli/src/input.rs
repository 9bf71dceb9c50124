//! Reads input files of commands. `-` means standard input, and pipes such as `<(...)` of a shell are supported.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_saphyr::granit_parser::{Event, Parser};
use serde_saphyr::{NonFiniteFloatPolicy, UserMessageFormatter};

/// Maximum size of an input file in MiB. All templates of a full cluster, with their icons, have a third of it.
const MAX_MIB: u64 = 256;

/// Returns whether a path means standard input or output.
pub fn is_standard(path: &Path) -> bool {
    path == Path::new("-")
}

/// Opens a file for sequential reading.
pub fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    if is_standard(path) {
        Ok(Box::new(io::stdin()))
    } else {
        Ok(Box::new(File::open(path)?))
    }
}

/// Reads a file as text. Refuses one that is too large or has no end.
pub fn read(path: &Path) -> io::Result<String> {
    let mut file = open(path)?.take((MAX_MIB << 20) + 1);
    let text = io::read_to_string(&mut file);
    if file.limit() == 0 {
        let message = format!("the file is larger than the limit of {MAX_MIB} MiB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    text
}

/// Returns true if a text is one JSON value.
pub(crate) fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Parses JSON or YAML.
pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    if is_json(text) {
        Ok(serde_json::from_str(text)?)
    } else {
        // Keeps texts such as the commit `1e5678`.
        let options = serde_saphyr::options! { non_finite_float_policy: NonFiniteFloatPolicy::AsString };
        serde_saphyr::from_str_with_options(text, options).map_err(|error| yaml_error(&error))
    }
}

/// Returns an error with its line and column, but without the lines around it, which may contain a secret.
pub(crate) fn yaml_error(error: &serde_saphyr::Error) -> anyhow::Error {
    anyhow::anyhow!(
        error
            .without_snippet()
            .render_with_formatter(&UserMessageFormatter)
    )
}

/// Parses each of a stream of JSON objects or YAML documents alone. Returns each result with the line on which its content
/// begins. Errors name the lines of the whole text.
pub(crate) fn parse_each<T>(
    text: &str,
    parse: impl Fn(&str) -> anyhow::Result<T>,
) -> Vec<(usize, anyhow::Result<T>)> {
    let text = text.trim_start_matches('\u{feff}');
    let mut json = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let json_ends = std::iter::from_fn(|| json.next()?.ok().map(|_| json.byte_offset()));
    // YAML can begin with a quoted key, which is a JSON value too.
    let mut ends: Vec<usize> = json_ends
        .take_while(|&end| text[..end].ends_with(['}', ']']))
        .collect();
    let json_end = ends.last().copied().unwrap_or(0);
    if !text[json_end..].trim().is_empty() {
        ends.extend(yaml_ends(&text[json_end..]).iter().map(|end| json_end + end));
    }
    let starts = [0].into_iter().chain(ends.iter().copied());
    let mut lines_before = 0;
    let mut results = Vec::new();
    for (start, &end) in starts.zip(&ends) {
        let document = &text[start..end];
        // Only an error needs the lines before it. Adding them to each document would take quadratic time.
        let result = parse(document).or_else(|_| parse(&("\n".repeat(lines_before) + document)));
        let heading = document.lines().take_while(|line| has_no_content(line)).count();
        results.push((lines_before + heading + 1, result));
        lines_before += document.matches('\n').count();
    }
    results
}

/// Returns true for a line that is empty, or has only a comment, a directive or the marker of a document.
fn has_no_content(line: &str) -> bool {
    let rest = line.strip_prefix("---").unwrap_or(line).trim();
    rest.is_empty() || rest.starts_with(['#', '%'])
}

/// Returns the offsets at which the documents of YAML end. The one with a syntax error extends to the end of the text.
fn yaml_ends(text: &str) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut is_open = false;
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::DocumentStart { .. } if is_open => ends.extend(span.start.byte_offset()),
            // Without the marker `...`, a document ends where the next one starts.
            Event::DocumentEnd { .. } if span.is_empty() => is_open = true,
            Event::DocumentEnd { .. } => {
                is_open = false;
                ends.extend(span.end.byte_offset());
            }
            _ => {}
        }
    }
    ends.push(text.len());
    ends
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn endless_file_is_refused() {
        let error = read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than the limit of 256 MiB");
    }

    #[test]
    fn valid_documents_are_parsed_once() {
        let text = "---\na: 1\n".repeat(100);
        let lengths = parse_each(&text, |document| Ok(document.len()));
        assert_eq!(lengths.len(), 100);
        let total: usize = lengths.into_iter().map(|(_, length)| length.unwrap()).sum();
        assert_eq!(total, text.len());
    }

    /// The error quoted the lines around it.
    #[test]
    fn syntax_error_shows_no_secret() {
        let error = parse::<serde_json::Value>("clientSecret: hush\nrules: [a}\n").unwrap_err();
        let error = error.to_string();
        assert!(error.contains("line 2") && !error.contains("hush"), "{error}");
    }
}
