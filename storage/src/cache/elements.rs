//! In-place updates of cached collections.

use std::sync::Arc;

use super::Entry;
use crate::census::Change;
use crate::counted::Counted;
use crate::elements::Elements;
use crate::record::Collection;
use crate::row::Row;

/// Merges an element row or an element patch into the entry. Returns the change in the key's effective
/// expiry.
pub(super) fn merge(entry: &mut Entry, row: &Row<'_>, counted: &Counted) -> Change {
    let life = |entry: &Entry| counted.life(row.key.slot(), row.key.db, entry.record());
    let before = life(entry);
    let base = entry.record_base().max(counted.horizon(row.key.db));
    let new = || Arc::new(Collection::from(Elements::default().above(base)));
    let elements = Arc::make_mut(entry.collection.get_or_insert_with(new)).change();
    // Drop flushed elements once here, instead of filtering them in every read.
    elements.raise_base(base);
    elements.put_row(row);
    if elements.is_empty() {
        entry.collection = None;
    }
    Change { before: Some(before), after: life(entry) }
}
