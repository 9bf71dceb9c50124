//! The list of the files that one save has added to its repository. With it, nodes copy and check a repository without its key.
//!
//! A list is the file `lists/HASH`, in the format of `sha256sum`. It also names `config` and the list of the previous save. So the
//! name of the last list, which the log has, decides the content of the whole repository.

use std::collections::BTreeMap;
use std::fmt;

use crate::id::{FileHash, FileName};

/// Files of a repository with their hashes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileList(pub BTreeMap<FileName, FileHash>);

impl FileList {
    /// Parses a list. Returns `None` if a line is invalid or contradicts its name, or if it names several other lists.
    pub fn parse(content: &[u8]) -> Option<Self> {
        let mut files = BTreeMap::new();
        for line in std::str::from_utf8(content).ok()?.lines() {
            let (hash, name) = line.split_once("  ")?;
            let hash = FileHash::new(hash).ok()?;
            let name = FileName::new(name).ok()?;
            if name.content_hash().is_some_and(|named| named != hash) {
                return None;
            }
            files.insert(name, hash);
        }
        let lists = files.keys().filter(|name| name.is_list()).count();
        (lists <= 1).then_some(Self(files))
    }

    /// Returns the list of the previous save.
    pub fn previous(&self) -> Option<&FileName> {
        self.0.keys().find(|name| name.is_list())
    }
}

impl fmt::Display for FileList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|(name, hash)| writeln!(f, "{hash}  {name}"))
    }
}

impl FileName {
    /// Returns the name of the configuration, the only file that is not named by its hash.
    pub fn config() -> Self {
        Self::new("config").expect("a valid name")
    }

    /// Returns the hash that the name contains, or `None` for the configuration.
    pub fn content_hash(&self) -> Option<FileHash> {
        FileHash::new(self.as_str().rsplit_once('/')?.1).ok()
    }

    /// Returns true for a pack or an index file. Only those can be in several repositories.
    pub fn is_shareable(&self) -> bool {
        self.as_str().starts_with("data/") || self.as_str().starts_with("index/")
    }

    /// Returns true for a [`FileList`].
    pub fn is_list(&self) -> bool {
        self.as_str().starts_with("lists/")
    }
}

impl From<[u8; 32]> for FileHash {
    fn from(digest: [u8; 32]) -> Self {
        Self::new(hex::encode(digest)).expect("32 bytes have 64 hexadecimal digits")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_has_one_predecessor_and_true_names() {
        let [a, b] = ["a", "b"].map(|digit| digit.repeat(64));
        let valid = format!("{a}  config\n{b}  lists/{b}\n");
        let list = FileList::parse(valid.as_bytes()).unwrap();
        assert_eq!(list.to_string(), valid);
        assert_eq!(list.previous().unwrap().as_str(), format!("lists/{b}"));
        for name in [format!("lists/{a}"), format!("index/{b}"), "../config".to_owned()] {
            assert_eq!(FileList::parse(format!("{valid}{a}  {name}\n").as_bytes()), None);
        }
    }
}
