//! `DUMP` payloads. A payload consists of a type code, a value, a two-byte RDB version, and an eight-byte
//! checksum of all the preceding bytes.

use std::io::Read;

use crc::{Digest, Table};

use crate::encode::{self, VERSION};
use crate::primitives;
use crate::source::{CHECKSUM, Source};
use crate::value::{self, Dialect};
use crate::{Error, Part, PartSink, Value, modules, stream};

/// The lowest RDB version number that denotes a Valkey format rather than a Redis format.
const VALKEY_VERSION_MIN: u16 = 80;
/// The size of the version and the checksum.
const FOOTER_BYTES: u64 = 10;

/// Encodes `value` as a `DUMP` payload.
pub fn dump(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode::put_value(&mut bytes, value);
    seal(bytes)
}

/// The opcode that precedes a function library.
pub(crate) const FUNCTION: u8 = 245;

/// The reply to `FUNCTION DUMP` for libraries with the source code `sources`.
pub fn dump_libraries<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for source in sources {
        bytes.push(FUNCTION);
        primitives::put_string(&mut bytes, source);
    }
    seal(bytes)
}

/// The inverse of [`dump_libraries`]. Fails if the libraries exceed `bytes_max` in total.
pub fn restore_libraries(payload: &[u8], bytes_max: u64) -> Result<Vec<Vec<u8>>, Error> {
    let (mut source, mut sources) = (Source::new(verify_and_split(payload)?.0, bytes_max), Vec::new());
    while let Ok(opcode) = source.byte() {
        if opcode != FUNCTION {
            return Err(Error::Malformed("an item is not a function library"));
        }
        sources.push(source.string()?);
    }
    Ok(sources)
}

/// Appends the version and the checksum.
fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    let mut checksum = CHECKSUM.digest();
    checksum.update(&bytes);
    bytes.extend(footer(checksum, Dialect::Redis));
    bytes
}

/// The version and the checksum of a payload whose content has passed through `checksum`.
pub(crate) fn footer(mut checksum: Digest<'static, u64, Table<16>>, dialect: Dialect) -> Vec<u8> {
    let version = if dialect == Dialect::Valkey { VALKEY_VERSION_MIN } else { VERSION }.to_le_bytes();
    checksum.update(&version);
    [&version[..], &checksum.finalize().to_le_bytes()].concat()
}

/// Encodes the `DUMP` payload of a collection or a string from its [parts](Part), which must be in order. The
/// caller passes all of them twice: first to [`PayloadWriter::measure`], and then to [`PayloadWriter::write`].
#[derive(Clone, Default)]
pub struct PayloadWriter {
    item_count: usize,
    /// The size of the measured parts, and of a header with an item count of 0.
    measured_bytes: usize,
    entry_count: usize,
    first_entry_id: Option<u128>,
    /// `None` until the first part is written.
    checksum: Option<Digest<'static, u64, Table<16>>>,
}

impl PayloadWriter {
    /// Counts `part`, and returns its encoded size in bytes.
    pub fn measure(&mut self, part: &Part) -> usize {
        let bytes = &mut Vec::new();
        self.put_part(bytes, part, self.measured_bytes == 0);
        self.measured_bytes += bytes.len();
        if let Part::Elements(value) = part {
            self.item_count += encode::item_count(value);
        }
        if let Part::Elements(Value::Stream(stream)) = part {
            self.entry_count += stream.entries.len();
            self.first_entry_id = self.first_entry_id.or(stream.entries.first().map(|first| first.id));
        }
        bytes.len()
    }

    /// The length of the payload in bytes, once all parts have been measured.
    pub fn payload_bytes(&self) -> u64 {
        let count = &mut Vec::new();
        primitives::put_length(count, self.item_count as u64);
        (self.measured_bytes + count.len() - 1) as u64 + FOOTER_BYTES
    }

    /// Appends the piece of the payload that corresponds to `part`, and returns its size in bytes.
    pub fn write(&mut self, out: &mut Vec<u8>, part: &Part) -> usize {
        let start = out.len();
        self.put_part(out, part, self.checksum.is_none());
        self.checksum.get_or_insert_with(|| CHECKSUM.digest()).update(out.split_at(start).1);
        out.len() - start
    }

    /// Appends the version and the checksum, after the last part.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        out.extend(footer(self.checksum.take().expect("a part has been written"), Dialect::Redis));
    }

    fn put_part(&self, out: &mut Vec<u8>, part: &Part, is_first: bool) {
        match part {
            Part::Elements(value) => {
                if is_first {
                    encode::put_header(out, value, self.item_count);
                }
                encode::put_items(out, value);
            }
            Part::StreamMetadata(stream) => {
                stream::put_metadata(out, stream, self.entry_count, self.first_entry_id);
            }
            Part::Group(item) => item.put(out),
            Part::Bloom(part) => {
                out.extend(is_first.then_some(modules::MODULE));
                part.put(out);
            }
        }
    }
}

/// Decodes a `DUMP` payload, as `RESTORE` does. The value may use up to `bytes_max` bytes of memory.
///
/// # Errors
/// [`Error::Checksum`] if `payload` is not a complete, intact `DUMP` payload.
pub fn restore(payload: &[u8], bytes_max: u64) -> Result<Value, Error> {
    let (content, version) = verify_and_split(payload)?;
    decode(content, version, bytes_max, None)
}

/// Like [`restore`], but passes most elements of a large collection to `sink`, in order and a few at a time. The
/// result has the last elements, and the metadata, first entry, groups and consumers of a stream. Only `sink` receives
/// its pending entries, and the layer headers and bits of a Bloom filter.
///
/// `bytes_max` limits the total of all parts. `open` returns a reader for the payload, which has `payload_bytes` bytes.
/// It is read twice, because its version and checksum are at the end.
pub fn restore_in_parts<R: Read>(
    open: impl Fn() -> R,
    payload_bytes: u64,
    bytes_max: u64,
    sink: &mut dyn FnMut(Part),
) -> Result<Value, Error> {
    let (content_bytes, version) = verify(open(), payload_bytes)?;
    decode(open().take(content_bytes), version, bytes_max, Some(sink))
}

/// Like [`verify_and_split`], for a payload of `payload_bytes` bytes that is not in memory. Returns the size of the content.
pub(crate) fn verify(payload: impl Read, payload_bytes: u64) -> Result<(u64, u16), Error> {
    let content_bytes = payload_bytes.checked_sub(FOOTER_BYTES).ok_or(Error::Checksum)?;
    let mut source = Source::new(payload, 0);
    source.start_checksum();
    source.skip(content_bytes)?;
    let version = u16::from_le_bytes(source.array()?);
    if source.finish_checksum() != u64::from_le_bytes(source.array()?) {
        return Err(Error::Checksum);
    }
    Ok((content_bytes, version))
}

/// Whether [`restore_in_parts`] can divide the value of the payload that begins with `start`. It cannot divide a string
/// or a JSON document. Returns `false` if `start` is too short to tell.
pub fn is_restored_in_parts(start: &[u8]) -> bool {
    match start {
        [] | [0, ..] => false,
        [modules::MODULE, value @ ..] => modules::is_bloom_filter(value),
        _ => true,
    }
}

fn decode(content: impl Read, version: u16, bytes_max: u64, sink: PartSink<'_>) -> Result<Value, Error> {
    let mut source = Source::new(content, bytes_max);
    let (type_code, dialect) =
        (source.byte()?, if version >= VALKEY_VERSION_MIN { Dialect::Valkey } else { Dialect::Redis });
    let value = value::read(&mut source, type_code, dialect, sink)??;
    if source.byte().is_err() { Ok(value) } else { Err(Error::Malformed("trailing bytes after the value")) }
}

/// Verifies a payload's checksum, and splits the payload. Returns the payload's content (the type code
/// followed by the value) and its RDB version.
fn verify_and_split(payload: &[u8]) -> Result<(&[u8], u16), Error> {
    let (checksummed_bytes, checksum) = payload.split_last_chunk().ok_or(Error::Checksum)?;
    let (content, version) = checksummed_bytes.split_last_chunk().ok_or(Error::Checksum)?;
    if CHECKSUM.checksum(checksummed_bytes) != u64::from_le_bytes(*checksum) {
        return Err(Error::Checksum);
    }
    Ok((content, u16::from_le_bytes(*version)))
}
