//! `DUMP` payloads. A payload consists of a type code, a value, a two-byte RDB version, and an eight-byte
//! checksum of all the preceding bytes.

use crate::encode::{self, VERSION};
use crate::source::{CHECKSUM, Source};
use crate::value::{self, Dialect};
use crate::{Error, Value};

/// The lowest RDB version number that denotes a Valkey format rather than a Redis format.
const VALKEY_VERSION_MIN: u16 = 80;

/// Encodes `value` as a `DUMP` payload.
pub fn dump(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode::put_value(&mut bytes, value);
    bytes.extend_from_slice(&VERSION.to_le_bytes());
    let checksum = CHECKSUM.checksum(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Decodes a `DUMP` payload, as `RESTORE` does. The value may use up to `bytes_max` bytes of memory.
///
/// # Errors
/// [`Error::Checksum`] if `payload` is not a complete, intact `DUMP` payload.
pub fn restore(payload: &[u8], bytes_max: u64) -> Result<Value, Error> {
    let (content, version) = verify_and_split(payload)?;
    let (type_code, mut content) = content.split_first().ok_or(Error::Truncated)?;
    let dialect = if version >= VALKEY_VERSION_MIN { Dialect::Valkey } else { Dialect::Redis };
    let value = value::read(&mut Source::new(&mut content, bytes_max), *type_code, dialect)??;
    if content.is_empty() { Ok(value) } else { Err(Error::Malformed("trailing bytes after the value")) }
}

/// Verifies a payload's checksum, and splits the payload. Returns the payload's content (the type code
/// followed by the value) and its RDB version.
pub(crate) fn verify_and_split(payload: &[u8]) -> Result<(&[u8], u16), Error> {
    let (checksummed_bytes, checksum) = payload.split_last_chunk().ok_or(Error::Checksum)?;
    let (content, version) = checksummed_bytes.split_last_chunk().ok_or(Error::Checksum)?;
    if CHECKSUM.checksum(checksummed_bytes) != u64::from_le_bytes(*checksum) {
        return Err(Error::Checksum);
    }
    Ok((content, u16::from_le_bytes(*version)))
}
