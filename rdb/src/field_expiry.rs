//! Rewrites the `DUMP` payload of a hash with expiring fields, a few fields at a time. Redis and Valkey encode such a
//! hash differently.

use std::io::{self, Read, Write};

use crate::encode::{self, EXPIRING_HASH};
use crate::payload::{footer, restore_in_parts};
use crate::primitives::{put_length, put_string};
use crate::source::CHECKSUM;
use crate::value::Dialect;
use crate::{Error, ExpiringField, Part, Value};

/// Valkey's type code for a hash with field expiry.
pub(crate) const VALKEY_EXPIRING_HASH: u8 = 22;

/// Whether a payload that begins with `type_code` holds a hash with expiring fields, in an encoding of any size.
pub fn is_expiring_hash(type_code: u8) -> bool {
    matches!(type_code, EXPIRING_HASH | VALKEY_EXPIRING_HASH)
}

/// Writes a copy of a [hash's](is_expiring_hash) payload to `output`, in which each expiry time, in Unix milliseconds,
/// has passed through `map`. `open` and `payload_bytes` are as for [`restore_in_parts`].
///
/// # Errors
/// If the payload is corrupt or holds another type, or if `output` fails.
pub fn map_field_expiries<R: Read>(
    open: impl Fn() -> R,
    payload_bytes: u64,
    map: impl Fn(u64) -> u64,
    output: &mut impl Write,
) -> Result<(), Error> {
    let mut checksum = CHECKSUM.digest();
    let mut put = |bytes: &[u8]| {
        checksum.update(bytes);
        output.write_all(bytes)
    };
    put(&[EXPIRING_HASH])?;
    encode_hash(open, payload_bytes, Dialect::Redis, map, put)?;
    Ok(output.write_all(&footer(checksum, Dialect::Redis))?)
}

/// Passes the encoding that `dialect` has for the hash in a payload to `put`, without the type code.
pub(crate) fn encode_hash<R: Read>(
    open: impl Fn() -> R,
    payload_bytes: u64,
    dialect: Dialect,
    map: impl Fn(u64) -> u64,
    mut put: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), Error> {
    let mut field_count = 0;
    for_each_part(&open, payload_bytes, |fields| field_count += fields.len())?;
    let (mut bytes, mut result) = (Vec::new(), Ok(()));
    if dialect == Dialect::Redis {
        bytes.extend(encode::BASE_EXPIRY_MS.to_le_bytes());
    }
    put_length(&mut bytes, field_count as u64);
    for_each_part(&open, payload_bytes, |mut fields| {
        fields.iter_mut().for_each(|(.., expiry_ms)| *expiry_ms = expiry_ms.map(&map));
        match dialect {
            Dialect::Redis => encode::put_items(&mut bytes, &Value::ExpiringHash(fields)),
            Dialect::Valkey => put_valkey_fields(&mut bytes, &fields),
        }
        if result.is_ok() {
            result = put(&bytes);
        }
        bytes.clear();
    })?;
    Ok(result?)
}

fn for_each_part<R: Read>(
    open: impl Fn() -> R,
    payload_bytes: u64,
    mut visit: impl FnMut(Vec<ExpiringField>),
) -> Result<(), Error> {
    let last_part = restore_in_parts(open, payload_bytes, u64::MAX, &mut |part| {
        if let Part::Elements(Value::ExpiringHash(fields)) = part {
            visit(fields);
        }
    })?;
    let Value::ExpiringHash(fields) = last_part else {
        return Err(Error::Malformed("expected a hash with expiring fields"));
    };
    visit(fields);
    Ok(())
}

fn put_valkey_fields(out: &mut Vec<u8>, fields: &[ExpiringField]) {
    for (name, value, expiry_ms) in fields {
        put_string(out, name);
        put_string(out, value);
        out.extend(expiry_ms.unwrap_or(u64::MAX).to_le_bytes());
    }
}
