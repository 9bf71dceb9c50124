//! Reconstructs the contents of a folder after a simulated crash.
//!
//! A trace of all file operations shows which writes were synced at any moment and which were still in
//! flight. After a crash, a file contains all synced writes and any subset of the sectors of the other
//! writes. Real disks and file systems usually lose less. Changes of file names keep their order, as in every
//! journaling file system: syncing a file or its folder with `fsync` also makes all earlier changes of names
//! durable.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use regent_harness::strace::{Call, Trace};

use crate::durability::workload::Random;

/// Unit in bytes that a disk writes atomically.
const SECTOR: usize = 512;

/// System calls to trace.
pub(crate) const TRACED_CALLS: &str = "trace=open,openat,creat,write,writev,pwrite64,pwritev,pwritev2,lseek,ftruncate,\
    truncate,fallocate,rename,renameat,renameat2,link,linkat,unlink,unlinkat,mkdir,mkdirat,rmdir,fsync,fdatasync,\
    copy_file_range,sendfile,sendto,sendmsg";

/// Contents of a folder by relative path. `None` is a subfolder.
pub(crate) type Image = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// File operations in one folder, ordered by start.
pub(crate) struct History {
    base: Image,
    events: Vec<Event>,
    /// Files that existed at the start.
    known: BTreeMap<PathBuf, usize>,
}

struct Event {
    entered: usize,
    /// Trace line at which the call returned; `usize::MAX` if the process ended first.
    left: usize,
    what: Operation,
}

enum Operation {
    Write {
        file: usize,
        at: usize,
        bytes: Vec<u8>,
    },
    SetLen {
        file: usize,
        len: usize,
    },
    /// Makes the data and length of the file durable; `fsync` also its name.
    Sync {
        file: usize,
        names: bool,
    },
    SyncFolder,
    Create {
        path: PathBuf,
        file: usize,
    },
    Folder {
        path: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
}

impl Operation {
    fn is_name(&self) -> bool {
        matches!(
            self,
            Self::Create { .. } | Self::Folder { .. } | Self::Rename { .. } | Self::Remove { .. }
        )
    }

    fn changes(&self, wanted: usize) -> bool {
        matches!(self, Self::Write { file, .. } | Self::SetLen { file, .. } if *file == wanted)
    }
}

/// Fate of the writes that no sync covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unsynced {
    /// All are lost, as in a power loss.
    Lost,
    /// All survive, as when only the process is killed.
    Kept,
    /// Some sectors of some writes survive. The number is a random seed.
    Torn(u64),
}

impl History {
    /// Reads the operations on `folder` from a trace. `base` is the folder's content at the start of the
    /// trace.
    pub(crate) fn read(base: Image, folder: &Path, trace: &Trace) -> Self {
        let mut reader = TraceReader {
            folder,
            names: BTreeMap::new(),
            files: 0,
            offsets: HashMap::new(),
            events: Vec::new(),
        };
        for (path, content) in &base {
            if content.is_some() {
                reader.new_file(path);
            }
        }
        let known = reader.names.clone();
        for call in &trace.calls {
            reader.take(call);
        }
        let events = reader.events;
        Self { base, events, known }
    }

    /// Returns the trace lines at which a sync starts or has ended.
    pub(crate) fn moments(&self) -> Vec<usize> {
        let mut moments: Vec<usize> = self
            .events
            .iter()
            .filter(|event| matches!(event.what, Operation::Sync { .. } | Operation::SyncFolder))
            .flat_map(|event| [event.entered, event.left.saturating_add(1)])
            .filter(|moment| *moment != usize::MAX)
            .collect();
        moments.sort_unstable();
        moments.dedup();
        moments
    }

    /// Returns the content of the folder after a crash right before the trace line `moment`.
    pub(crate) fn image(&self, moment: usize, unsynced: Unsynced) -> Image {
        let started: Vec<&Event> = self
            .events
            .iter()
            .take_while(|event| event.entered < moment)
            .collect();
        let mut surviving = SurvivingWrites::new(unsynced, moment);

        // Synced names are certain. Some of the later ones may survive as well, in order.
        let certain = started
            .iter()
            .rposition(|event| match event.what {
                Operation::Sync { names, .. } => names && event.left < moment,
                Operation::SyncFolder => event.left < moment,
                _ => false,
            })
            .map_or(0, |sync| {
                let entered = started[sync].entered;
                started
                    .iter()
                    .filter(|e| e.what.is_name() && e.left < entered)
                    .count()
            });
        let names: Vec<&Operation> = started
            .iter()
            .map(|event| &event.what)
            .filter(|what| what.is_name())
            .collect();
        let there = certain + surviving.of(names.len() - certain);
        let mut files: BTreeMap<PathBuf, Option<usize>> = self
            .base
            .keys()
            .map(|path| (path.clone(), self.known.get(path).copied()))
            .collect();
        for name in &names[..there] {
            match name {
                Operation::Create { path, file } => {
                    files.insert(path.clone(), Some(*file));
                }
                Operation::Folder { path } => {
                    files.insert(path.clone(), None);
                }
                Operation::Rename { from, to } => {
                    let moved = files.remove(from).expect("a renamed file exists");
                    files.insert(to.clone(), moved);
                }
                Operation::Remove { path } => {
                    files.remove(path);
                }
                _ => unreachable!("all operations in this list change names"),
            }
        }
        files
            .into_iter()
            .map(|(path, file)| {
                let content = file.map(|file| self.content(file, &started, moment, &mut surviving));
                (path, content)
            })
            .collect()
    }

    fn content(
        &self,
        file: usize,
        started: &[&Event],
        moment: usize,
        surviving: &mut SurvivingWrites,
    ) -> Vec<u8> {
        let mut content = self
            .known
            .iter()
            .find(|(_, known)| **known == file)
            .and_then(|(path, _)| self.base[path].clone())
            .unwrap_or_default();
        let synced = started
            .iter()
            .filter(|e| {
                matches!(e.what, Operation::Sync { file: synced, .. } if synced == file) && e.left < moment
            })
            .map(|e| e.entered)
            .max()
            .unwrap_or(0);
        for event in started.iter().filter(|event| event.what.changes(file)) {
            let certain = event.left < synced;
            match &event.what {
                Operation::Write { at, bytes, .. } if certain => write(&mut content, *at, bytes),
                Operation::Write { at, bytes, .. } => surviving.write(&mut content, *at, bytes),
                Operation::SetLen { len, .. } if certain || surviving.of(1) == 1 => {
                    set_len(&mut content, *len);
                }
                _ => {}
            }
        }
        content
    }
}

fn write(content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if content.len() < end {
        set_len(content, end);
    }
    content[at..end].copy_from_slice(bytes);
}

/// Truncates a file or extends it with zeros. Without optimisation, `Vec::resize` writes one byte at a time.
fn set_len(content: &mut Vec<u8>, len: usize) {
    content.truncate(len);
    content.extend_from_slice(&vec![0; len - content.len()]);
}

/// Decides deterministically which unsynced writes survive.
struct SurvivingWrites {
    unsynced: Unsynced,
    random: Random,
}

impl SurvivingWrites {
    fn new(unsynced: Unsynced, moment: usize) -> Self {
        let seed = match unsynced {
            Unsynced::Torn(seed) => seed,
            Unsynced::Lost | Unsynced::Kept => 0,
        };
        Self {
            unsynced,
            random: Random(seed << 32 ^ moment as u64),
        }
    }

    /// Returns how many of `count` operations survive.
    fn of(&mut self, count: usize) -> usize {
        match self.unsynced {
            Unsynced::Lost => 0,
            Unsynced::Kept => count,
            Unsynced::Torn(_) => {
                usize::try_from(self.random.below(count as u64 + 1)).expect("the number is small")
            }
        }
    }

    /// Applies the surviving sectors of a write: none, all, the first ones, the last ones, or any.
    fn write(&mut self, content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
        let first = at / SECTOR;
        let sectors = (at + bytes.len()).div_ceil(SECTOR) - first;
        let way = match self.unsynced {
            Unsynced::Lost => return,
            Unsynced::Kept => 0,
            Unsynced::Torn(_) => self.random.below(6),
        };
        let cut = self.of(sectors);
        for sector in 0..sectors {
            let there = match way {
                0 => true,
                1 => false,
                2 => sector < cut,
                3 => sector >= cut,
                _ => self.random.below(2) == 0,
            };
            let begin = ((first + sector) * SECTOR).max(at);
            let end = ((first + sector + 1) * SECTOR).min(at + bytes.len());
            if there {
                write(content, begin, &bytes[begin - at..end - at]);
            } else if way == 5 && content.len() < end {
                // The new file length survived, but the data did not.
                set_len(content, end);
            }
        }
    }
}

/// Converts system calls into events.
struct TraceReader<'a> {
    folder: &'a Path,
    /// Files that currently have a name.
    names: BTreeMap<PathBuf, usize>,
    files: usize,
    /// Position of the next plain write for each file descriptor.
    offsets: HashMap<i32, usize>,
    events: Vec<Event>,
}

impl TraceReader<'_> {
    fn new_file(&mut self, path: &Path) -> usize {
        let file = self.files;
        self.files += 1;
        self.names.insert(path.to_owned(), file);
        file
    }

    fn inside(&self, path: &Path) -> Option<PathBuf> {
        path.strip_prefix(self.folder).ok().map(Path::to_owned)
    }

    fn named(&self, call: &Call, string: usize) -> Option<PathBuf> {
        let path = String::from_utf8_lossy(call.strings.get(string)?).into_owned();
        self.inside(Path::new(&path))
    }

    fn take(&mut self, call: &Call) {
        let failed = call.left.is_some() && call.result.is_none_or(|result| result < 0);
        if failed {
            return;
        }
        let of = self.inside(&call.path);
        let file = of.as_ref().and_then(|path| self.names.get(path).copied());
        let what = match (call.name.as_str(), file) {
            ("open" | "openat" | "creat", _) => return self.open(call),
            ("lseek", Some(_)) => {
                let fd = call.fd.expect("the call has a file descriptor");
                self.offsets.insert(fd, position(call.result));
                return;
            }
            ("pwrite64", Some(file)) => Operation::Write {
                file,
                at: position(i64::try_from(call.last_number()).ok()),
                bytes: written(call),
            },
            ("write" | "writev", Some(file)) => {
                let bytes = written(call);
                let offset = self
                    .offsets
                    .entry(call.fd.expect("the call has a file descriptor"))
                    .or_default();
                let at = *offset;
                *offset += bytes.len();
                Operation::Write { file, at, bytes }
            }
            ("ftruncate", Some(file)) => Operation::SetLen {
                file,
                len: position(i64::try_from(call.last_number()).ok()),
            },
            ("fsync" | "fdatasync", Some(file)) => Operation::Sync {
                file,
                names: call.name == "fsync",
            },
            ("fsync", None) if of.is_some() => Operation::SyncFolder,
            ("rename" | "renameat" | "renameat2", _) => {
                let (Some(from), Some(to)) = (self.named(call, 0), self.named(call, 1)) else {
                    return;
                };
                let file = self.names.remove(&from).expect("a renamed file is known");
                self.names.insert(to.clone(), file);
                Operation::Rename { from, to }
            }
            ("unlink" | "unlinkat", _) => {
                let Some(path) = self.named(call, 0) else { return };
                self.names.remove(&path);
                Operation::Remove { path }
            }
            ("mkdir" | "mkdirat", _) => {
                let Some(path) = self.named(call, 0) else { return };
                Operation::Folder { path }
            }
            (_, Some(_)) => panic!("unsupported call on a file of the folder: {}", call.name),
            (_, None) => return,
        };
        self.event(call, what);
    }

    fn open(&mut self, call: &Call) {
        let Some(path) = self.named(call, 0) else { return };
        let fd = i32::try_from(call.result.unwrap_or(0)).expect("a file descriptor is a small number");
        self.offsets.insert(fd, 0);
        match self.names.get(&path).copied() {
            Some(file) if call.has_flag("O_TRUNC") => self.event(call, Operation::SetLen { file, len: 0 }),
            None if call.has_flag("O_CREAT") => {
                let file = self.new_file(&path);
                self.event(call, Operation::Create { path, file });
            }
            // An existing file or a folder.
            Some(_) | None => {}
        }
    }

    fn event(&mut self, call: &Call, what: Operation) {
        self.events.push(Event {
            entered: call.entered,
            left: call.left.unwrap_or(usize::MAX),
            what,
        });
    }
}

/// Returns the bytes that a call has written, which may be fewer than it was given.
fn written(call: &Call) -> Vec<u8> {
    let mut bytes = call.bytes();
    if let Some(result) = call.result {
        bytes.truncate(position(Some(result)));
    }
    bytes
}

fn position(number: Option<i64>) -> usize {
    usize::try_from(number.expect("the call has returned")).expect("positions are not negative")
}

/// Reads the contents of a folder recursively.
pub(crate) fn read_folder(folder: &Path) -> Image {
    fn read(root: &Path, folder: &Path, into: &mut Image) {
        for item in std::fs::read_dir(folder).unwrap() {
            let path = item.unwrap().path();
            let name = path.strip_prefix(root).unwrap().to_owned();
            if path.is_dir() {
                into.insert(name, None);
                read(root, &path, into);
            } else {
                into.insert(name, Some(std::fs::read(&path).unwrap()));
            }
        }
    }
    let mut image = Image::new();
    read(folder, folder, &mut image);
    image
}

/// Writes an image to a new folder. Only the owner can access it, as a node requires.
pub(crate) fn write_folder(image: &Image, folder: &Path) {
    std::fs::DirBuilder::new().mode(0o700).create(folder).unwrap();
    for (path, content) in image {
        let path = folder.join(path);
        match content {
            None => std::fs::create_dir(path).unwrap(),
            Some(content) => std::fs::write(path, content).unwrap(),
        }
    }
}
