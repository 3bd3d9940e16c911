//! In-place updates of cached collections.

use std::sync::Arc;

use super::Entry;
use crate::elements::Elements;
use crate::key_counts::ExpiryTransition;
use crate::record::Collection;
use crate::row::Row;
use crate::visibility::Visibility;

/// Merges `row` into the cache entry `entry`. The row holds either a single element or a
/// [patch](crate::elements::Patch), which is a list of changes to several elements. Returns the change in the
/// key's [effective expiry](crate::record::EffectiveExpiry), which is the time from which the key no longer
/// exists for reads.
pub(super) fn merge(entry: &mut Entry, row: &Row<'_>, visibility: &Visibility) -> ExpiryTransition {
    let effective_expiry =
        |entry: &Entry| visibility.effective_expiry(row.key.slot(), row.key.db, entry.record());
    let expiry_before = effective_expiry(entry);
    let base = entry.record_base().max(visibility.flush_version(row.key.db));
    let new_collection = || Arc::new(Collection::from(Elements::default().newer_than(base)));
    let elements = Arc::make_mut(entry.collection.get_or_insert_with(new_collection)).elements_mut();
    // Drop the elements that are superseded by the key's register row (from a `SET` or `DEL`) or by a
    // `FLUSHDB`. If they were kept, every read would have to filter them out.
    elements.raise_base(base);
    elements.put_row(row);
    if elements.is_empty() {
        entry.collection = None;
    }
    ExpiryTransition { before: Some(expiry_before), after: effective_expiry(entry) }
}
