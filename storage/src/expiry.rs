//! The expiry index: rows ordered by expiry time.

use crate::encode::{decode_expiry_key, put_expiry_key};
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::row::{Body, Cell, Row};
use crate::version::{UnixMillis, Version};

/// An entry of the expiry index that is *due*: its expiry time has been reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueEntry {
    /// The expiry time of the row. A row of siblings holds several values, each of which can have its own
    /// expiry, and the expiry sweeper frees them one by one. For such a row, this is the earliest expiry
    /// among the values that had not been freed when the entry was written.
    pub expiry: UnixMillis,
    pub db: u8,
    pub key: Vec<u8>,
    /// The row's cell: the register, an actor's siblings, or the element that holds a collection's expiry.
    pub cell: Cell,
    pub version: Version,
}

/// A position in the expiry index, from which [`Store::due_entries_after`](crate::Store::due_entries_after)
/// continues.
#[derive(Clone, Debug)]
pub struct ExpiryCursor(pub(crate) Vec<u8>);

impl ExpiryCursor {
    /// The position after all entries that are due at `now`.
    pub fn at(now: UnixMillis) -> ExpiryCursor {
        ExpiryCursor(now.0.saturating_add(1).to_be_bytes().to_vec())
    }
}

/// Returns up to `limit` entries that are due at `now`, earliest first, starting after the index key `after`.
/// Also returns the index key of the last returned entry, or `after` if no entry is returned.
pub(crate) fn due_entries(
    engine: &dyn Engine,
    after: Vec<u8>,
    now: UnixMillis,
    limit: usize,
) -> Result<(Vec<DueEntry>, Vec<u8>), StorageError> {
    let mut start = after.clone();
    if !start.is_empty() {
        // Appending a zero byte gives the smallest key that is greater than `after`.
        start.push(0);
    }
    let (mut entries, mut last_index_key) = (Vec::new(), after);
    let end = now.0.checked_add(1).map(u64::to_be_bytes);
    engine.walk_range(Family::Expiry, &start, end.as_ref().map(|end| &end[..]), &mut |key, _| {
        if entries.len() >= limit {
            return Ok(Advance::Stop);
        }
        let (expiry, row) = decode_expiry_key(key)?;
        entries.push(DueEntry {
            expiry,
            db: row.db,
            key: row.key.to_vec(),
            cell: row.cell,
            version: row.version,
        });
        last_index_key.clear();
        last_index_key.extend_from_slice(key);
        Ok(Advance::Next)
    })?;
    Ok((entries, last_index_key))
}

/// Returns the key under which `entry` is stored in the expiry index.
pub(crate) fn index_key(entry: &DueEntry) -> Vec<u8> {
    let key = KeyRef::new(entry.db, &entry.key);
    // The index key does not include the row's body, so any body will do.
    let row = Row {
        key,
        cell: entry.cell,
        version: entry.version,
        expiry: Some(entry.expiry),
        body: Body::Tombstone,
    };
    let mut out = Vec::new();
    put_expiry_key(&mut out, entry.expiry, &row);
    out
}

/// Fields of one hash that have expired on this replica. The key's primary must delete them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueFields {
    pub db: u8,
    pub key: Vec<u8>,
    /// The [encoded](crate::ElementId::put) IDs of the fields.
    pub ids: Vec<u8>,
}
