//! In-place updates of cached collections.

use std::sync::Arc;

use super::Entry;
use crate::elements::Elements;
use crate::key_counts::ExpiryTransition;
use crate::record::Collection;
use crate::row::Row;
use crate::visibility::Visibility;

/// Merges an element row or an element patch into the entry. Returns the change in the key's effective
/// expiry.
pub(super) fn merge(entry: &mut Entry, row: &Row<'_>, visibility: &Visibility) -> ExpiryTransition {
    let effective_expiry =
        |entry: &Entry| visibility.effective_expiry(row.key.slot(), row.key.db, entry.record());
    let before = effective_expiry(entry);
    let base = entry.record_base().max(visibility.flush_version(row.key.db));
    let new = || Arc::new(Collection::from(Elements::default().newer_than(base)));
    let elements = Arc::make_mut(entry.collection.get_or_insert_with(new)).elements_mut();
    // Drop flushed elements once here, instead of filtering them in every read.
    elements.raise_base(base);
    elements.put_row(row);
    if elements.is_empty() {
        entry.collection = None;
    }
    ExpiryTransition { before: Some(before), after: effective_expiry(entry) }
}
