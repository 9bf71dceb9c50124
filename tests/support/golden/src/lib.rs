//! Detects changes of a stored format, or of a message between nodes.
//!
//! [`Examples`] derives its values from the `Deserialize` implementation of a type, so no list can miss a variant. It generates one
//! value for each variant of each enum that the type contains, with all options set. A golden file has two kinds of lines:
//!
//! ```text
//! bytes Exit::Signal 01016101...      the encoding of a whole message that contains this variant
//! fields Lease name holder token      the order of the fields, because those of one type have equal values
//! ```

mod generator;

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::path::Path;

use serde::de::DeserializeOwned;

use crate::generator::{Choices, generate};

/// The lines of a golden file.
#[derive(Debug, Default)]
pub struct Examples {
    lines: BTreeSet<String>,
    /// Rust types of the enums that already have examples.
    covered: BTreeSet<&'static str>,
}

impl Examples {
    /// Adds the examples of a message. `encode` returns `None` for a value that the format does not have yet.
    ///
    /// # Panics
    /// An example cannot be generated, or decoding changes it.
    pub fn add<T: DeserializeOwned>(
        &mut self,
        name: &str,
        encode: impl Fn(&T) -> Option<Vec<u8>>,
        decode: impl Fn(&[u8]) -> T,
    ) {
        let mut queue = VecDeque::from([(name.replace(' ', "_"), Choices::new())]);
        while let Some((name, choices)) = queue.pop_front() {
            let (value, trace) = generate::<T>(&choices);
            let Some(bytes) = encode(&value) else {
                continue;
            };
            assert_eq!(
                encode(&decode(&bytes)).as_ref(),
                Some(&bytes),
                "decoding changes {name}"
            );
            self.lines.insert(format!("bytes {name} {}", hex(&bytes)));
            self.lines.extend(trace.fields);
            for found in trace.enums {
                if !self.covered.insert(found.rust_type) {
                    continue;
                }
                for (index, variant) in found.variants.iter().enumerate() {
                    let mut choices = choices.clone();
                    choices.insert(found.path.clone(), index);
                    queue.push_back((format!("{}::{variant}", found.name), choices));
                }
            }
        }
    }

    /// Compares the examples with a golden file. With `REGENT_UPDATE_GOLDEN=1`, writes the file instead.
    ///
    /// # Panics
    /// The file has other lines.
    pub fn assert_golden(&self, file: impl AsRef<Path>) {
        let file = file.as_ref();
        if std::env::var_os("REGENT_UPDATE_GOLDEN").is_some() {
            let text: String = self.lines.iter().flat_map(|line| [line, "\n"]).collect();
            std::fs::write(file, text).expect("the golden file can be written");
        }
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let golden: BTreeSet<String> = text.lines().map(str::to_owned).collect();
        // A changed struct changes the bytes of many examples. Its line of fields says more, and is sorted after them.
        let differences: Vec<_> = golden.symmetric_difference(&self.lines).collect();
        let shown = differences.iter().rev().take(10).map(|line| {
            let sign = if golden.contains(*line) { '-' } else { '+' };
            format!("{sign} {line:.300}\n")
        });
        assert!(
            differences.is_empty(),
            "the format differs from {} in {} lines; see Formats in CONTRIBUTING.md\n{}",
            file.display(),
            differences.len(),
            shown.collect::<String>()
        );
    }
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
    }
    text
}
