//! The subscriptions of this node's clients.

use std::collections::{BTreeMap, BTreeSet};

use gyre_collections::glob;

use super::{ByKind, Full, Kind, Listeners, Name};
use crate::tracking::Reader;

/// Limit on the accounted size of all subscriptions of a node.
const BYTES_MAX: usize = 256 << 20;
/// Accounted size of one subscription, excluding its name.
const SUBSCRIPTION_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Own {
    listeners: ByKind<BTreeMap<Name, BTreeSet<Reader>>>,
    names: BTreeMap<Reader, ByKind<BTreeSet<Name>>>,
    bytes: usize,
}

impl Own {
    pub(super) fn subscribe(&mut self, reader: Reader, kind: Kind, name: &[u8]) -> Result<bool, Full> {
        let listeners = self.listeners.of_mut(kind);
        if listeners.get(name).is_some_and(|readers| readers.contains(&reader)) {
            return Ok(false);
        }
        let bytes = self.bytes + name.len() + SUBSCRIPTION_BYTES;
        if bytes > BYTES_MAX {
            return Err(Full);
        }
        self.bytes = bytes;
        let name: Name =
            listeners.get_key_value(name).map_or_else(|| name.into(), |(name, _)| Name::clone(name));
        listeners.entry(Name::clone(&name)).or_default().insert(reader);
        self.names.entry(reader).or_default().of_mut(kind).insert(name);
        Ok(true)
    }

    pub(super) fn unsubscribe(&mut self, reader: Reader, kind: Kind, name: &[u8]) -> bool {
        let listeners = self.listeners.of_mut(kind);
        let Some(readers) = listeners.get_mut(name) else { return false };
        if !readers.remove(&reader) {
            return false;
        }
        if readers.is_empty() {
            listeners.remove(name);
        }
        if let Some(names) = self.names.get_mut(&reader) {
            names.of_mut(kind).remove(name);
            if names.channels.is_empty() && names.patterns.is_empty() && names.shards.is_empty() {
                self.names.remove(&reader);
            }
        }
        self.bytes -= name.len() + SUBSCRIPTION_BYTES;
        true
    }

    pub(super) fn names_of(&self, reader: Reader, kind: Kind) -> Vec<Name> {
        self.names.get(&reader).map(|names| names.of(kind).iter().cloned().collect()).unwrap_or_default()
    }

    pub(super) fn names(&self, kind: Kind, pattern: &[u8]) -> Vec<Name> {
        let names = self.listeners.of(kind).keys();
        names.filter(|name| glob::matches(pattern, name)).cloned().collect()
    }

    pub(super) fn counts(&self) -> ByKind<usize> {
        let ByKind { channels, patterns, shards } = &self.listeners;
        ByKind { channels: channels.len(), patterns: patterns.len(), shards: shards.len() }
    }

    pub(super) fn count(&self, kind: Kind, name: &[u8]) -> usize {
        self.listeners.of(kind).get(name).map_or(0, BTreeSet::len)
    }

    pub(super) fn listeners(&self, kind: Kind, channel: &[u8]) -> Vec<Listeners> {
        let of = |pattern, readers: &BTreeSet<Reader>| Listeners {
            pattern,
            readers: readers.iter().copied().collect(),
        };
        let by_name = self.listeners.of(kind).get(channel).map(|readers| of(None, readers));
        let patterns = self.listeners.patterns.iter().filter(|_| kind == Kind::Channel);
        let matching = patterns.filter(|(pattern, _)| glob::matches(pattern, channel));
        by_name
            .into_iter()
            .chain(matching.map(|(pattern, readers)| of(Some(Name::clone(pattern)), readers)))
            .collect()
    }

    /// Visits each name with its subscribers.
    pub(super) fn each(&self, mut visit: impl FnMut(Kind, &[u8], &BTreeSet<Reader>)) {
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            self.listeners.of(kind).iter().for_each(|(name, readers)| visit(kind, name, readers));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_are_bounded_and_room_comes_back() {
        let (mut own, reader) = (Own::default(), Reader(1));
        let long = vec![b'x'; BYTES_MAX / 2];
        assert_eq!(own.subscribe(reader, Kind::Channel, &long), Ok(true));
        assert_eq!(own.subscribe(reader, Kind::Channel, &long), Ok(false), "already subscribed");
        assert_eq!(own.subscribe(Reader(2), Kind::Pattern, &long), Err(Full));
        assert_eq!(own.names_of(Reader(2), Kind::Pattern), []);
        assert!(own.unsubscribe(reader, Kind::Channel, &long));
        assert_eq!(own.subscribe(Reader(2), Kind::Pattern, &long), Ok(true));
        assert!(own.unsubscribe(Reader(2), Kind::Pattern, &long));
        assert_eq!((own.bytes, own.names.len(), own.counts()), (0, 0, ByKind::default()));
    }

    #[test]
    fn a_client_gets_a_message_for_each_name_that_fits() {
        let mut own = Own::default();
        for (reader, kind, name) in [
            (1, Kind::Channel, "news"),
            (2, Kind::Channel, "news"),
            (1, Kind::Pattern, "n*"),
            (1, Kind::Pattern, "x*"),
            (3, Kind::Shard, "news"),
        ] {
            own.subscribe(Reader(reader), kind, name.as_bytes()).unwrap();
        }
        let readers = |kind| -> Vec<(Option<Name>, Vec<Reader>)> {
            own.listeners(kind, b"news").into_iter().map(|one| (one.pattern, one.readers)).collect()
        };
        let by_pattern = (Some(Name::from(&b"n*"[..])), vec![Reader(1)]);
        assert_eq!(readers(Kind::Channel), [(None, vec![Reader(1), Reader(2)]), by_pattern]);
        assert_eq!(readers(Kind::Shard), [(None, vec![Reader(3)])]);
    }
}
