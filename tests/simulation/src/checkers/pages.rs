//! Checks that a record that a store has read from the pages of a collection equals the record in its rows.

use gyre_storage::{ElementKind, KeyRef, Projection, Record, Store};

/// Compares the reads of paged keys with their rows.
#[derive(Debug, Default)]
pub(crate) struct PageChecker {
    violation: Option<String>,
}

impl PageChecker {
    /// Checks `record`, which `store` on `node` has just returned for `key`.
    pub(crate) fn check(&mut self, node: usize, store: &Store, key: KeyRef<'_>, record: &Record) {
        if matches!(key.projection, Projection::Elements(_) | Projection::Delta(_))
            || store.needs_full_scan(key)
        {
            return;
        }
        let Ok(rows) = store.read_rows(key) else { return };
        if record.digest() != rows.digest() || live_elements(record) != live_elements(&rows) {
            let name = String::from_utf8_lossy(key.key);
            self.violation.get_or_insert_with(|| {
                format!(
                    "the pages of {name} on node {node} differ from its rows: {record:?} instead of {rows:?}"
                )
            });
        }
    }

    pub(crate) fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }
}

/// The names and values of the live elements in the order of their IDs, and then those of a sorted set in the order
/// of their scores. Tombstones are left out, because tombstone GC removes them from the rows first.
fn live_elements(record: &Record) -> Vec<(&[u8], &[u8])> {
    let Some(elements) = record.elements() else { return Vec::new() };
    let by_id = ElementKind::TYPES.into_iter().flat_map(|kind| elements.iter(kind, 0));
    by_id.chain(elements.members_from_rank(0)).map(|element| (element.name(), element.value())).collect()
}
