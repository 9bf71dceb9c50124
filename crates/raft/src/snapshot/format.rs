//! File format of snapshots and backups.
//!
//! ```text
//! magic      8 bytes   "RGNTSTAT"
//! version    u16
//! length     u32       length of the header's body
//! checksum   u32       crc32 of version, length and body
//! body       bincode   feature level, last log id, membership
//! frame*     raw length u32, packed length u32, crc32 of the packed bytes u32, packed bytes (zstd)
//! trailer    a frame header with zero lengths, whose checksum is the crc32 of the whole file before it,
//!            and the number of frames, u64
//! ```
//!
//! Integers are little-endian. Checksums cover every byte, and the trailer detects missing frames. Reading
//! and writing keep only one frame in memory.
//!
//! Each frame holds one chunk of [`State::encode`]. The header contains the feature level, so
//! that an older program stops before it decodes the state.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::error::SnapshotError;
use crate::config::SnapshotMeta;
use crate::state::{CodecError, State};
use crate::{codec, formats};

/// Version of this format. A new format gets the next number, and old versions stay readable. The first four fields
/// never change, so that every program can tell another version from damage.
pub(super) const VERSION: u16 = 2;
/// Version that only a restore reads. Its header has another field, and its chunks are in another encoding.
const RESTORABLE_VERSION: u16 = 1;

pub(super) const MAGIC: &[u8; 8] = b"RGNTSTAT";
/// Maximum size of the header's body in bytes: enough for a membership of thousands of nodes. Limits memory
/// use when reading a damaged file.
const MAX_HEADER_BYTES: u32 = 1024 * 1024;
/// Maximum size of a frame in bytes, packed or unpacked. The state is encoded in chunks of 256 KiB. Limits
/// memory use when reading a damaged file.
const MAX_FRAME_BYTES: u32 = 1024 * 1024;
/// Size of the read and write buffers: several frames.
pub(crate) const BUFFER_BYTES: usize = 1024 * 1024;
/// zstd compression level. Level 1 compresses typical states to a fifth at disk speed; higher levels gain
/// little.
const COMPRESSION_LEVEL: i32 = 1;

/// Header of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// Feature level of the state.
    pub(super) feature_level: u32,
    /// Last log entry and Raft membership contained in the state.
    meta: formats::SnapshotMeta,
}

impl Header {
    /// Returns the metadata in openraft's form.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        self.meta.clone().into()
    }
}

/// Writes a snapshot of `state`.
pub(crate) fn write(output: impl Write, state: &dyn State, meta: &SnapshotMeta) -> io::Result<()> {
    let header = Header {
        meta: meta.clone().into(),
        feature_level: state.feature_level(),
    };
    let mut output = ChecksumWriter {
        inner: output,
        sum: crc32fast::Hasher::new(),
    };
    output.write_all(MAGIC)?;
    let mut body = Vec::new();
    codec::encode_into(&mut body, &header);
    let length = u32::try_from(body.len())
        .ok()
        .filter(|length| *length <= MAX_HEADER_BYTES);
    let length = length.ok_or_else(|| io::Error::other("the Raft membership is too large for a snapshot"))?;
    output.write_all(&VERSION.to_le_bytes())?;
    output.write_all(&length.to_le_bytes())?;
    output.write_all(&header_checksum(VERSION, &body).to_le_bytes())?;
    output.write_all(&body)?;

    let mut frames: u64 = 0;
    let mut packer = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
    for chunk in state.encode() {
        let packed = packer.compress(&chunk)?;
        for length in [chunk.len(), packed.len()] {
            let length = u32::try_from(length)
                .ok()
                .filter(|length| *length <= MAX_FRAME_BYTES);
            let length = length.ok_or_else(|| io::Error::other("a chunk of the state is too large"))?;
            output.write_all(&length.to_le_bytes())?;
        }
        output.write_all(&crc32fast::hash(&packed).to_le_bytes())?;
        output.write_all(&packed)?;
        frames += 1;
    }
    output.write_all(&[0; 8])?;
    let sum = output.sum.clone().finalize();
    output.write_all(&sum.to_le_bytes())?;
    output.write_all(&frames.to_le_bytes())?;
    output.flush()
}

/// Reads and verifies a whole snapshot. Its state gets the type of `like`.
pub(crate) fn read(
    path: &Path,
    input: &mut impl Read,
    like: &dyn State,
) -> Result<(Header, Arc<dyn State>), SnapshotError> {
    read_from(VERSION, path, input, like)
}

/// Like [`read`], but also accepts the version that only a restore reads.
pub(crate) fn read_backup(
    path: &Path,
    input: &mut impl Read,
    like: &dyn State,
) -> Result<(Header, Arc<dyn State>), SnapshotError> {
    read_from(RESTORABLE_VERSION, path, input, like)
}

fn read_from(
    oldest_version: u16,
    path: &Path,
    input: &mut impl Read,
    like: &dyn State,
) -> Result<(Header, Arc<dyn State>), SnapshotError> {
    let mut input = SnapshotReader::new(path, input);
    let header = input.header(oldest_version)?;
    let mut damage = None;
    let mut chunks = std::iter::from_fn(|| {
        input.chunk().unwrap_or_else(|error| {
            damage = Some(error);
            None
        })
    })
    .fuse();
    let decoded = like.decode(header.feature_level, &mut chunks);
    if let Some(error) = damage {
        return Err(error);
    }
    // If the decoder has stopped early, the remaining checksums decide whether the file is damaged or has another format.
    while input.frame()?.is_some() {}

    let state = decoded.map_err(|error| match error {
        CodecError::Level(unsupported) => unsupported.into(),
        CodecError::Invalid(what) => input.unreadable(what),
    })?;
    if state.feature_level() != header.feature_level {
        return Err(input.damaged("the header does not match the state".to_owned()));
    }
    Ok((header, state))
}

/// Opens, reads and verifies a snapshot file.
pub(super) fn read_file(path: &Path, like: &dyn State) -> Result<(Header, Arc<dyn State>), SnapshotError> {
    let file = File::open(path).map_err(|source| SnapshotError::Io {
        path: path.to_owned(),
        what: "cannot open the snapshot",
        source,
    })?;
    read(path, &mut BufReader::with_capacity(BUFFER_BYTES, file), like)
}

/// Verifies the checksums of a snapshot without decoding the state.
pub(crate) fn check(path: &Path, input: &mut impl Read) -> Result<(), SnapshotError> {
    let mut input = SnapshotReader::new(path, input);
    input.header(VERSION)?;
    while input.frame()?.is_some() {}
    Ok(())
}

/// Reads only the header of a snapshot.
pub(super) fn read_header(path: &Path, input: &mut impl Read) -> Result<Header, SnapshotError> {
    SnapshotReader::new(path, input).header(VERSION)
}

pub(super) fn header_checksum(version: u16, body: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&version.to_le_bytes());
    sum.update(&(body.len() as u64).to_le_bytes());
    sum.update(body);
    sum.finalize()
}

/// Writer that computes the checksum for the trailer.
struct ChecksumWriter<W> {
    inner: W,
    sum: crc32fast::Hasher,
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.sum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

struct SnapshotReader<'a, R> {
    path: &'a Path,
    inner: &'a mut R,
    sum: crc32fast::Hasher,
    /// Packed bytes of the last frame.
    packed: Vec<u8>,
    /// Number of frames that were read.
    frames: u64,
    /// True once the trailer was read.
    has_ended: bool,
}

impl<'a, R: Read> SnapshotReader<'a, R> {
    fn new(path: &'a Path, inner: &'a mut R) -> Self {
        Self {
            path,
            inner,
            sum: crc32fast::Hasher::new(),
            packed: Vec::new(),
            frames: 0,
            has_ended: false,
        }
    }

    /// Returns the unpacked bytes of the next frame, or `None` after the last one.
    fn chunk(&mut self) -> Result<Option<Vec<u8>>, SnapshotError> {
        let number = self.frames;
        let Some(raw_len) = self.frame()? else {
            return Ok(None);
        };
        match zstd::bulk::decompress(&self.packed, raw_len) {
            Ok(raw) if raw.len() == raw_len => Ok(Some(raw)),
            Ok(_) | Err(_) => Err(self.damaged(format!("frame {number} cannot be decompressed"))),
        }
    }

    /// Reads the next frame, and returns its unpacked length. After the last one, verifies the trailer and returns `None`.
    fn frame(&mut self) -> Result<Option<usize>, SnapshotError> {
        if self.has_ended {
            return Ok(None);
        }
        let number = self.frames;
        let raw_len = self.u32()?;
        let packed_len = self.u32()?;
        if raw_len == 0 && packed_len == 0 {
            self.has_ended = true;
            return self.trailer(number).map(|()| None);
        }
        if raw_len > MAX_FRAME_BYTES || packed_len > MAX_FRAME_BYTES {
            return Err(self.damaged(format!(
                "frame {number} has an invalid length of {packed_len} bytes"
            )));
        }
        let checksum = self.u32()?;
        let mut packed = std::mem::take(&mut self.packed);
        packed.resize(packed_len as usize, 0);
        self.fill(&mut packed)?;
        if crc32fast::hash(&packed) != checksum {
            return Err(self.damaged(format!("checksum mismatch in frame {number}")));
        }
        self.packed = packed;
        self.frames += 1;
        Ok(Some(raw_len as usize))
    }

    fn header(&mut self, oldest_version: u16) -> Result<Header, SnapshotError> {
        let mut magic = [0; MAGIC.len()];
        self.fill(&mut magic)?;
        if magic != *MAGIC {
            return Err(self.damaged("it is not a snapshot file".to_owned()));
        }
        let mut version = [0; 2];
        self.fill(&mut version)?;
        let version = u16::from_le_bytes(version);
        let length = self.u32()?;
        let checksum = self.u32()?;
        if length > MAX_HEADER_BYTES {
            return Err(self.damaged(format!("the header has an invalid length of {length} bytes")));
        }
        let mut body = vec![0; length as usize];
        self.fill(&mut body)?;
        if header_checksum(version, &body) != checksum {
            return Err(self.damaged("checksum mismatch in the header".to_owned()));
        }
        if !(oldest_version..=VERSION).contains(&version) {
            return Err(SnapshotError::Version {
                path: self.path.to_owned(),
                found: version,
                supported: VERSION,
            });
        }
        let header = if version == RESTORABLE_VERSION {
            let fields = codec::decode_body::<(u32, u64, formats::SnapshotMeta)>(&body);
            fields.map(|(feature_level, _revision_base, meta)| Header { feature_level, meta })
        } else {
            codec::decode_body(&body)
        };
        header.map_err(|error| self.unreadable(format!("the header is invalid: {error}")))
    }

    fn trailer(&mut self, frames: u64) -> Result<(), SnapshotError> {
        let expected = self.sum.clone().finalize();
        if self.u32()? != expected {
            return Err(self.damaged("checksum mismatch in the whole file".to_owned()));
        }
        let mut count = [0; 8];
        self.fill(&mut count)?;
        let count = u64::from_le_bytes(count);
        if count != frames {
            return Err(self.damaged(format!("it has {frames} frames instead of {count}")));
        }
        let mut trailing = [0];
        match self.inner.read(&mut trailing) {
            Ok(0) => Ok(()),
            Ok(_) => Err(self.damaged("it has trailing data".to_owned())),
            Err(source) => Err(self.failed(source)),
        }
    }

    fn u32(&mut self) -> Result<u32, SnapshotError> {
        let mut bytes = [0; 4];
        self.fill(&mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), SnapshotError> {
        self.inner
            .read_exact(buffer)
            .map_err(|source| match source.kind() {
                io::ErrorKind::UnexpectedEof => self.damaged("it is truncated".to_owned()),
                _ => self.failed(source),
            })?;
        self.sum.update(buffer);
        Ok(())
    }

    fn failed(&self, source: io::Error) -> SnapshotError {
        SnapshotError::Io {
            path: self.path.to_owned(),
            what: "cannot read the snapshot",
            source,
        }
    }

    fn unreadable(&self, what: String) -> SnapshotError {
        SnapshotError::Content {
            path: self.path.to_owned(),
            what,
        }
    }

    fn damaged(&self, what: String) -> SnapshotError {
        SnapshotError::Damaged {
            path: self.path.to_owned(),
            what,
        }
    }
}
