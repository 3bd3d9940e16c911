//! Finds writes that a deletion or a flush has hidden, as `WATCH` needs to.

use super::Store;
use crate::encode::{decode_row_key, decode_row_value, put_key};
use crate::engine::{Advance, Tier};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::row::{Body, Cell};
use crate::version::Hlc;

/// Selects the rows that [`Store::has_hidden_row`] looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HiddenRowQuery {
    /// Only rows with a later timestamp count.
    pub after: Hlc,
    /// Whether to ignore the tombstones that delete the whole key.
    pub ignores_deletions: bool,
}

impl Store {
    /// Whether the engine holds a row of `key` that matches `query`. Unlike other reads, this one also sees
    /// superseded and flushed rows, until a compaction drops them. May block on disk I/O.
    pub fn has_hidden_row(&self, key: KeyRef<'_>, query: HiddenRowQuery) -> Result<bool, StorageError> {
        let (mut key_prefix, mut is_found) = (Vec::new(), false);
        put_key(&mut key_prefix, key);
        self.engine.walk_key(&key_prefix, Tier::DiskUncached, &mut |row_key, row_value| {
            let (row, value) = (decode_row_key(row_key)?, decode_row_value(row_value)?);
            if row.version.hlc <= query.after {
                return Ok(Advance::NextCell);
            }
            // A tombstone with an expiry is a value that the expiry sweeper has replaced.
            let is_deletion =
                row.cell == Cell::Register && value.body == Body::Tombstone && value.expiry.is_none();
            is_found = !(is_deletion && query.ignores_deletions);
            Ok(if is_found { Advance::Stop } else { Advance::Next })
        })?;
        Ok(is_found)
    }
}
