//! Elements of collections in the row cache: a change is taken in where they are.

use std::sync::Arc;

use super::Entry;
use crate::census::Change;
use crate::counted::Counted;
use crate::elements::Elements;
use crate::record::Collection;
use crate::row::Row;

/// Takes `row`, which is of elements, into the entry. Answers what that makes of the key.
pub(super) fn merge(entry: &mut Entry, row: &Row<'_>, counted: &Counted) -> Change {
    let life = |entry: &Entry| counted.life(row.key.slot(), row.key.db, entry.record());
    let before = life(entry);
    let base = entry.record_base().max(counted.horizon(row.key.db));
    let new = || Arc::new(Collection::from(Elements::default().above(base)));
    let elements = Arc::make_mut(entry.collection.get_or_insert_with(new)).change();
    // What was flushed is dropped once, not left out by each reader.
    elements.raise_base(base);
    elements.put_row(row);
    if elements.is_empty() {
        entry.collection = None;
    }
    Change { before: Some(before), after: life(entry) }
}
