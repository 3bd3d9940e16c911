//! The in-memory logs of recently changed and recently expired keys.

use std::iter;

use super::Store;
use crate::changes::{KeyChange, KeyChanges};
use crate::expiry_log::ExpiryLog;
use crate::key::KeyRef;
use crate::version::Version;

impl Store {
    /// Polls the *change log*, an in-memory list of recently changed keys, for the entries from sequence
    /// number `from` on. These changes are already visible to reads. Appending to the log takes a lock, so
    /// commits do it only while the log is polled regularly.
    pub fn changes_since(&self, from: u64) -> KeyChanges {
        self.changes.since(from)
    }

    /// Whether [`Store::changes_since`] was called recently.
    pub fn is_change_log_polled(&self) -> bool {
        self.changes.is_polled()
    }

    /// Adds the expired `key` to the change log. No commit logs it, because an expiry writes no row.
    pub fn record_expired(&self, key: KeyRef<'_>) {
        self.changes.add(iter::once(KeyChange { db: key.db, key: key.key.to_vec(), version: Version::ZERO }));
    }

    /// The log of recently expired keys.
    pub fn expiry_log(&self) -> &ExpiryLog {
        &self.expiry_log
    }
}
