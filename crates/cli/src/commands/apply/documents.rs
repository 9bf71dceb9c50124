//! Reads the objects in files and folders, for all commands that apply files. It knows no kind of record.
//!
//! Invariant: an invalid file or document is reported, and does not hide the others.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde_json::Value;

use super::findings::Findings;
use super::scalars;
use crate::input;
use crate::usage_error::UsageError;

/// An object in a file.
pub(crate) struct Document {
    pub(crate) place: Place,
    /// True if the command line names only a folder above its file.
    pub(crate) is_in_folder: bool,
    pub(crate) value: Value,
    /// The same object with its scalars as they are written; see [`scalars`].
    pub(super) texts: Value,
}

/// The position of an object.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) file: PathBuf,
    /// First line of the object, or of the list that contains it.
    line: usize,
    /// Position in a list of several objects, from 1.
    item: Option<usize>,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.display(), self.line)?;
        self.item.map_or(Ok(()), |item| write!(f, ", item {item}"))
    }
}

/// Returns the objects in files and folders. Fails only if the single path cannot be read.
pub(crate) fn read(paths: &[PathBuf], findings: &mut Findings) -> anyhow::Result<Vec<Document>> {
    let mut documents = Vec::new();
    for path in paths {
        let found = if path.is_dir() && !input::is_standard(path) {
            read_folder(path, findings)
        } else {
            read_file(path, findings)
        };
        match found {
            Ok(found) => documents.extend(found),
            Err(error) if paths.len() == 1 => {
                return Err(UsageError(format!("cannot read {}: {error}", path.display())).into());
            }
            Err(error) => findings.fail(&path.display(), error.into()),
        }
    }
    Ok(documents)
}

/// Returns the error for paths without any manifest.
pub(crate) fn none_found(paths: &[PathBuf]) -> anyhow::Error {
    let names: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    let hint = if paths.iter().any(|path| path.is_dir()) {
        "; in folders, the names of their files must end with .yaml, .yml or .json"
    } else {
        ""
    };
    anyhow::anyhow!("found no manifest in {}{hint}", names.join(", "))
}

/// Reads a folder and its subfolders. Skips hidden entries, and links to folders.
fn read_folder(folder: &Path, findings: &mut Findings) -> io::Result<Vec<Document>> {
    let mut documents = Vec::new();
    let entries = folder.read_dir()?.map(|entry| Ok(entry?.path()));
    for entry in entries.collect::<io::Result<BTreeSet<_>>>()? {
        if !is_wanted(&entry) {
            continue;
        }
        let found = if entry.is_dir() {
            read_folder(&entry, findings)
        } else {
            read_file(&entry, findings)
        };
        match found {
            Ok(found) => documents.extend(found),
            Err(error) => findings.fail(&entry.display(), error.into()),
        }
    }
    for document in &mut documents {
        document.is_in_folder = true;
    }
    Ok(documents)
}

fn is_wanted(entry: &Path) -> bool {
    let is_hidden = entry
        .file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    if is_hidden {
        return false;
    }
    if entry.is_dir() {
        return !entry.is_symlink();
    }
    let has_extension = |name| {
        entry
            .extension()
            .is_some_and(|own| own.eq_ignore_ascii_case(name))
    };
    // Opening a pipe would block. A dangling link is reported.
    (entry.is_file() || !entry.exists()) && ["yaml", "yml", "json"].into_iter().any(has_extension)
}

fn read_file(file: &Path, findings: &mut Findings) -> io::Result<Vec<Document>> {
    let text = input::read(file).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => io::Error::other("the file has another encoding; save it as UTF-8"),
        _ => error,
    })?;
    let mut documents = Vec::new();
    for (line, parsed) in input::parse_each(&text, objects) {
        let found = parsed.unwrap_or_else(|error| {
            // Errors of the parser name their own line.
            findings.fail(&file.display(), error);
            Vec::new()
        });
        let is_list = found.len() > 1;
        for (index, (value, texts)) in found.into_iter().enumerate() {
            let place = Place {
                file: file.to_owned(),
                line,
                item: is_list.then_some(index + 1),
            };
            documents.push(Document {
                place,
                is_in_folder: false,
                value,
                texts,
            });
        }
    }
    Ok(documents)
}

/// Returns the objects of one document with their texts. It has one object, a list, or the output of `kubectl get`.
pub(super) fn objects(text: &str) -> anyhow::Result<Vec<(Value, Value)>> {
    let mut value: Value = input::parse(text)?;
    if value.is_null() {
        return Ok(Vec::new());
    }
    let mut texts = scalars::texts(text, &value)?;
    if value["spec"].is_null()
        && let Some(items) = value.get_mut("items")
    {
        value = items.take();
        texts = texts["items"].take();
    }
    match (value, texts) {
        (Value::Null, _) => Ok(Vec::new()),
        (Value::Array(values), Value::Array(texts)) => Ok(values.into_iter().zip(texts).collect()),
        (value @ Value::Object(_), texts) => Ok(vec![(value, texts)]),
        _ => anyhow::bail!("expected a manifest with keys such as `metadata` and `spec`"),
    }
}

#[cfg(test)]
impl Document {
    /// Returns the first object of a text.
    pub(super) fn of(text: &str) -> Self {
        let (value, texts) = objects(text).unwrap().remove(0);
        let place = Place {
            file: "test.yaml".into(),
            line: 1,
            item: None,
        };
        Self {
            place,
            is_in_folder: false,
            value,
            texts,
        }
    }
}
