//! Detects whether a key has changed between `WATCH` and `EXEC`.

use gyre_commands::rmw::has_expired_elements;
use gyre_storage::{ElementKind, HiddenRowQuery, Hlc, Record, UnixMillis, Version};

/// The assumed upper bound on the clock skew between nodes.
const CLOCK_SKEW_MAX_MS: u64 = 2_000;

/// The state of a key at the time of WATCH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchedKey {
    pub db: u8,
    pub key: Vec<u8>,
    pub(crate) digest: u64,
    /// If the key is a collection, an element with a later timestamp than this counts as a change, even if
    /// the digest is the same. The digest stays the same if an element is added and then removed again.
    pub(crate) change_threshold: Hlc,
    pub(crate) existence: Existence,
}

/// Whether a key existed at the time of `WATCH`. The discriminant is its code in peer messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Existence {
    Absent = 0,
    Live = 1,
    /// The key had expired, but the tombstone that removes its elements was yet to be written.
    Expired = 2,
}

impl Existence {
    pub(crate) const ALL: [Existence; 3] = [Existence::Absent, Existence::Live, Existence::Expired];

    fn of(record: &Record, now: UnixMillis) -> Existence {
        match record.is_live(now) {
            true => Existence::Live,
            false if has_expired_elements(record, now) => Existence::Expired,
            false => Existence::Absent,
        }
    }
}

impl WatchedKey {
    /// Captures the state of `key` at the time `now`. `record` is the key's current record.
    pub fn new(db: u8, key: &[u8], record: &Record, now: UnixMillis) -> WatchedKey {
        // Replicas with the same digest may hold different tombstones. `EXEC` may therefore see an old
        // tombstone that is missing from this record, and must not mistake it for a change. A row that is
        // written after `now` cannot have a timestamp before `now` minus the clock skew, so rows with earlier
        // timestamps do not count as changes.
        let change_threshold =
            record.newest_version().hlc.max(Hlc::from_millis(now.0.saturating_sub(CLOCK_SKEW_MAX_MS)));
        WatchedKey {
            db,
            key: key.to_vec(),
            digest: record.digest_without_groups(),
            change_threshold,
            existence: Existence::of(record, now),
        }
    }

    /// A placeholder for a key that `WATCH` has failed to read. It matches no record, so `EXEC` aborts.
    pub fn unreadable() -> WatchedKey {
        WatchedKey { existence: Existence::Live, ..WatchedKey::new(0, b"", &Record::ABSENT, UnixMillis(0)) }
    }

    /// A key that was created after `WATCH` can appear unchanged again: after a flush,
    /// or after a deletion that looks like the removal of the expired key. If that may have happened, returns the
    /// query that finds the write on the replicas. `flush_version` is that of the key's database.
    pub fn hidden_row_query(&self, flush_version: Version) -> Option<HiddenRowQuery> {
        let query = |ignores_deletions| HiddenRowQuery { after: self.change_threshold, ignores_deletions };
        match self.existence {
            Existence::Live => None,
            Existence::Absent => (flush_version.hlc > self.change_threshold).then(|| query(false)),
            Existence::Expired => Some(query(true)),
        }
    }

    /// Whether the key has neither changed nor expired, given the latest flush version of its database.
    pub(crate) fn is_unchanged(&self, record: &Record, now: UnixMillis, flush_version: Version) -> bool {
        let existed = self.existence == Existence::Live;
        if record.is_live(now) != existed {
            return false;
        }
        if self.existence == Existence::Expired
            && record.elements().is_none()
            && !record.is_live(UnixMillis(0))
        {
            return true;
        }
        // A key that did not exist is not changed by a flush, or by the purge of its tombstone.
        let is_still_absent = !existed && (record.is_absent() || record.newest_version() == flush_version);
        // Streams are exempt, because their newest row may belong to a consumer group. The digest is enough
        // for them: every `XADD` rewrites the header, which changes the digest even if the entry is removed
        // again.
        let has_newer_element = record.collection_kind(now) != Some(ElementKind::Stream)
            && record
                .elements()
                .is_some_and(|elements| elements.newest_version().hlc > self.change_threshold);
        is_still_absent || record.digest_without_groups() == self.digest && !has_newer_element
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watched_key_counts_as_changed_once_it_expires_or_disappears() {
        let version = Version { hlc: Hlc(1), node: 1 };
        let record = Record::from_register(version, Some(UnixMillis(10)), Some(b"v"));
        let is_unchanged = |watched: &WatchedKey, record: &Record, now| {
            watched.is_unchanged(record, UnixMillis(now), Version::ZERO)
        };
        let watched = WatchedKey::new(0, b"k", &record, UnixMillis(9));
        assert!(is_unchanged(&watched, &record, 9) && !is_unchanged(&watched, &record, 10));
        assert!(!is_unchanged(&watched, &Record::ABSENT, 9));
        assert!(is_unchanged(&WatchedKey::new(0, b"k", &record, UnixMillis(10)), &record, 11));
    }

    #[test]
    fn a_flush_does_not_change_a_watched_key_that_is_absent() {
        let (version, now) = (Version { hlc: Hlc(1), node: 1 }, UnixMillis(9));
        let tombstone = Record::from_register(version, None, None);
        let watched = WatchedKey::new(0, b"k", &tombstone, now);
        assert!(watched.is_unchanged(&Record::ABSENT, now, Version::ZERO));
        let flush_version = Version { hlc: Hlc(2), node: 1 };
        assert!(watched.is_unchanged(&tombstone.apply_flush_version(flush_version), now, flush_version));
        assert!(!WatchedKey::new(0, b"k", &Record::ABSENT, now).is_unchanged(&tombstone, now, flush_version));
    }
}
