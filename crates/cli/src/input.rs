//! Reads input files of commands. `-` means standard input, and pipes such as `<(...)` of a shell are supported.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_saphyr::NonFiniteFloatPolicy;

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

/// Reads a file as text.
pub fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(open(path)?)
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
        Ok(serde_saphyr::from_str_with_options(text, options)?)
    }
}

/// Splits a stream of JSON objects or YAML documents, so that each is parsed alone. Keeps the numbers of their lines.
pub(crate) fn documents(text: &str) -> Vec<String> {
    let text = text.trim_start_matches('\u{feff}');
    let mut json = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let json_ends = std::iter::from_fn(|| Some(json.next()?.map(|_| json.byte_offset())));
    let ends = json_ends.collect::<Result<Vec<_>, _>>().unwrap_or_else(|_| {
        let mut ends = Vec::new();
        let mut offset = 0;
        let mut has_content = false;
        // YAML forbids the markers at the start of a line inside a document, also in quoted text.
        for line in text.split_inclusive('\n') {
            match line.split(char::is_whitespace).next() {
                Some("---") if has_content => ends.push(offset),
                Some("...") => ends.push(offset + line.len()),
                _ => {}
            }
            offset += line.len();
            let is_content = !line.trim().is_empty() && !line.trim_start().starts_with(['#', '%']);
            has_content = (has_content || is_content) && ends.last() != Some(&offset);
        }
        ends.into_iter().chain([offset]).collect()
    });
    let starts = [0].into_iter().chain(ends.iter().copied());
    let document =
        |(start, &end): (usize, &usize)| "\n".repeat(text[..start].matches('\n').count()) + &text[start..end];
    starts.zip(&ends).map(document).collect()
}
