//! The watermark file: stores the last durable entry and vote next to the database.
//!
//! sled treats a damaged record in its log as an interrupted write: it discards everything after it and
//! continues. The node would silently lose entries or a vote that it has confirmed. Therefore the writer
//! updates the watermark after each sync, and a log that ends below the watermark is refused at startup.
//!
//! An update is one `pwrite` without a sync. It survives a killed process. After a power loss the watermark
//! may be older, which is still a valid lower bound. Lowering it before a truncation is synced. Updates
//! alternate between two slots, so an interrupted write leaves the previous one intact.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::engine::Watermark;
use super::error::LogError;
use super::record::{self, RecordError};

/// Distance between the two slots in bytes: one disk sector, so that an interrupted write damages only one
/// slot.
pub(super) const SLOT_BYTES: usize = 512;

/// The open watermark file.
#[derive(Debug)]
pub(super) struct WatermarkFile {
    path: PathBuf,
    file: File,
    /// Number of the next update; even numbers use the first slot. Only the writer thread writes.
    sequence: AtomicU64,
}

impl WatermarkFile {
    /// Opens or creates the file and returns the latest watermark.
    pub(super) fn open(path: &Path) -> Result<(Self, Option<Watermark>), LogError> {
        let failed = |what| {
            move |source| LogError::File {
                path: path.to_owned(),
                what,
                source,
            }
        };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .map_err(failed("cannot open the watermark"))?;
        let mut newest: Option<(u64, Watermark)> = None;
        let mut written = false;
        let mut errors = Vec::new();
        for slot in 0..2_usize {
            let mut bytes = [0; SLOT_BYTES];
            let len = read_up_to(&file, &mut bytes, (slot * SLOT_BYTES) as u64)
                .map_err(failed("cannot read the watermark"))?;
            written |= bytes[..len].iter().any(|byte| *byte != 0);
            match decode(&bytes) {
                Ok(found) if newest.as_ref().is_none_or(|(sequence, _)| *sequence < found.0) => {
                    newest = Some(found);
                }
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        // No checksum covers the version, so a single unknown one can be damage.
        if let [error @ RecordError::Version(_), second] = errors.as_slice()
            && error == second
        {
            return Err(LogError::invalid(
                path.display().to_string(),
                "the watermark",
                error,
            ));
        }
        if written && newest.is_none() {
            return Err(LogError::Damaged {
                place: path.display().to_string(),
                what: "both copies of the watermark are damaged".to_owned(),
            });
        }
        let sequence = newest.as_ref().map_or(0, |(sequence, _)| sequence + 1);
        let mark = Self {
            path: path.to_owned(),
            file,
            sequence: AtomicU64::new(sequence),
        };
        Ok((mark, newest.map(|(_, watermark)| watermark)))
    }

    /// Writes a watermark. It survives a killed process, but not necessarily a power loss.
    pub(super) fn write(&self, watermark: &Watermark) -> Result<(), LogError> {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let value = record::encode_value(&(sequence, watermark));
        let mut bytes = Vec::with_capacity(2 + value.len());
        let len = u16::try_from(value.len()).expect("a watermark is far smaller than a slot");
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(&value);
        assert!(bytes.len() <= SLOT_BYTES, "a watermark fits into its slot");
        let offset = (sequence % 2) * SLOT_BYTES as u64;
        self.file
            .write_all_at(&bytes, offset)
            .map_err(|source| self.failed("cannot write the watermark", source))
    }

    /// Writes a watermark and syncs the file.
    pub(super) fn write_synced(&self, watermark: &Watermark) -> Result<(), LogError> {
        self.write(watermark)?;
        self.file
            .sync_data()
            .map_err(|source| self.failed("cannot sync the watermark", source))
    }

    fn failed(&self, what: &'static str, source: io::Error) -> LogError {
        LogError::File {
            path: self.path.clone(),
            what,
            source,
        }
    }
}

fn decode(slot: &[u8; SLOT_BYTES]) -> Result<(u64, Watermark), RecordError> {
    let [low, high, rest @ ..] = slot;
    let value = rest.get(..usize::from(u16::from_le_bytes([*low, *high])));
    let (sequence, watermark) = record::decode_value(value.ok_or(RecordError::Payload)?)?;
    // No next number could follow the maximum, so it was never written.
    if sequence == u64::MAX {
        return Err(RecordError::Payload);
    }
    Ok((sequence, watermark))
}

fn read_up_to(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{LeaderId, LogId};

    fn watermark(index: u64) -> Watermark {
        Watermark {
            last: Some(LogId {
                leader_id: LeaderId { term: 1, node_id: 1 },
                index,
            }),
            vote: None,
        }
    }

    #[test]
    fn slot_with_maximum_number_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mark");
        let value = record::encode_value(&(u64::MAX, watermark(1)));
        let len = u16::try_from(value.len()).unwrap();
        std::fs::write(&path, [&len.to_le_bytes()[..], &value].concat()).unwrap();
        assert!(matches!(
            WatermarkFile::open(&path),
            Err(LogError::Damaged { .. })
        ));
    }

    #[test]
    fn newer_format_is_not_reported_as_damage() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mark");
        let (mark, _) = WatermarkFile::open(&path).unwrap();
        for slot in [0, SLOT_BYTES as u64] {
            mark.write(&watermark(1)).unwrap();
            mark.file.write_all_at(&[200], slot + 2).unwrap();
        }
        assert!(matches!(WatermarkFile::open(&path), Err(LogError::Format { .. })));
    }

    #[test]
    fn interrupted_update_leaves_previous_watermark() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("mark");
        let (mark, found) = WatermarkFile::open(&path).unwrap();
        assert_eq!(found, None);
        mark.write(&watermark(1)).unwrap();
        mark.write(&watermark(2)).unwrap();
        let (mark, found) = WatermarkFile::open(&path).unwrap();
        assert_eq!(found, Some(watermark(2)));
        mark.write_synced(&watermark(3)).unwrap();

        // The third update went to the first slot.
        mark.file.write_all_at(&[0xff], 9).unwrap();
        assert_eq!(WatermarkFile::open(&path).unwrap().1, Some(watermark(2)));
        mark.file.write_all_at(&[0xff], 9 + SLOT_BYTES as u64).unwrap();
        assert!(matches!(
            WatermarkFile::open(&path),
            Err(LogError::Damaged { .. })
        ));
    }
}
