//! The subscriptions of this node's clients.

use std::collections::{BTreeMap, BTreeSet};

use gyre_collections::glob;

use super::{ByKind, ChannelName, SubscriberGroup, SubscriptionKind, SubscriptionLimitError, uses_patterns};
use crate::tracking::ClientId;

/// Limit on the estimated memory use of all subscriptions of a node, in bytes.
const TOTAL_BYTES_MAX: usize = 256 << 20;
/// Estimated memory use of one subscription, excluding its name, in bytes.
const SUBSCRIPTION_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct LocalSubscriptions {
    /// The subscribers of each channel or pattern.
    subscribers_by_name: ByKind<BTreeMap<ChannelName, BTreeSet<ClientId>>>,
    /// The channels and patterns that each client subscribes to.
    names: BTreeMap<ClientId, ByKind<BTreeSet<ChannelName>>>,
    /// The estimated memory use of all subscriptions.
    bytes: usize,
    /// The sum of [`glob::cost_per_byte`] over the distinct patterns.
    pub(super) pattern_cost: usize,
}

impl LocalSubscriptions {
    /// Adds a subscription. Returns `false` if it already exists.
    pub(super) fn subscribe(
        &mut self,
        subscriber: ClientId,
        kind: SubscriptionKind,
        name: &[u8],
    ) -> Result<bool, SubscriptionLimitError> {
        let by_name = self.subscribers_by_name.get_mut(kind);
        if by_name.get(name).is_some_and(|subscribers| subscribers.contains(&subscriber)) {
            return Ok(false);
        }
        let bytes = self.bytes + name.len() + SUBSCRIPTION_BYTES;
        if bytes > TOTAL_BYTES_MAX {
            return Err(SubscriptionLimitError);
        }
        self.bytes = bytes;
        if kind == SubscriptionKind::Pattern && !by_name.contains_key(name) {
            self.pattern_cost += glob::cost_per_byte(name);
        }
        let name: ChannelName =
            by_name.get_key_value(name).map_or_else(|| name.into(), |(name, _)| ChannelName::clone(name));
        by_name.entry(ChannelName::clone(&name)).or_default().insert(subscriber);
        self.names.entry(subscriber).or_default().get_mut(kind).insert(name);
        Ok(true)
    }

    /// Removes a subscription. Returns `false` if it did not exist.
    pub(super) fn unsubscribe(&mut self, subscriber: ClientId, kind: SubscriptionKind, name: &[u8]) -> bool {
        let by_name = self.subscribers_by_name.get_mut(kind);
        let Some(subscribers) = by_name.get_mut(name) else { return false };
        if !subscribers.remove(&subscriber) {
            return false;
        }
        if subscribers.is_empty() {
            by_name.remove(name);
            if kind == SubscriptionKind::Pattern {
                self.pattern_cost -= glob::cost_per_byte(name);
            }
        }
        if let Some(names) = self.names.get_mut(&subscriber) {
            names.get_mut(kind).remove(name);
            if names.channels.is_empty() && names.patterns.is_empty() && names.shards.is_empty() {
                self.names.remove(&subscriber);
            }
        }
        self.bytes -= name.len() + SUBSCRIPTION_BYTES;
        true
    }

    pub(super) fn subscriptions_of(&self, subscriber: ClientId, kind: SubscriptionKind) -> Vec<ChannelName> {
        self.names.get(&subscriber).map(|names| names.get(kind).iter().cloned().collect()).unwrap_or_default()
    }

    /// The channels or patterns of `kind` that have subscribers and whose names match the glob `pattern`.
    /// A pattern that fails [`glob::check`] matches nothing.
    pub(super) fn names(&self, kind: SubscriptionKind, pattern: &[u8]) -> Vec<ChannelName> {
        let Ok(matcher) = glob::Matcher::new(pattern) else { return Vec::new() };
        let names = self.subscribers_by_name.get(kind).keys();
        names.filter(|name| matcher.matches(name)).cloned().collect()
    }

    /// The number of distinct channels, patterns and shard channels that have subscribers.
    pub(super) fn counts(&self) -> ByKind<usize> {
        let ByKind { channels, patterns, shards } = &self.subscribers_by_name;
        ByKind { channels: channels.len(), patterns: patterns.len(), shards: shards.len() }
    }

    /// The number of clients that subscribe to the channel or pattern `name` itself. A client that only
    /// subscribes to a pattern that matches `name` is not counted.
    pub(super) fn count(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        self.subscribers_by_name.get(kind).get(name).map_or(0, BTreeSet::len)
    }

    /// The clients that receive a message on `channel`: first the channel's own subscribers, then one group
    /// for each matching pattern. Patterns never match shard channels.
    pub(super) fn subscribers_by_name(&self, kind: SubscriptionKind, channel: &[u8]) -> Vec<SubscriberGroup> {
        let group = |pattern, subscribers: &BTreeSet<ClientId>| SubscriberGroup {
            pattern,
            subscribers: subscribers.iter().copied().collect(),
        };
        let by_name =
            self.subscribers_by_name.get(kind).get(channel).map(|subscribers| group(None, subscribers));
        let uses_patterns = uses_patterns(kind, channel, self.pattern_cost);
        let patterns = self.subscribers_by_name.patterns.iter().take_while(|_| uses_patterns);
        let matching = patterns.filter(|(pattern, _)| glob::matches(pattern, channel));
        by_name
            .into_iter()
            .chain(
                matching.map(|(pattern, subscribers)| group(Some(ChannelName::clone(pattern)), subscribers)),
            )
            .collect()
    }

    /// Calls `visit` for each channel and pattern, with its subscribers.
    pub(super) fn for_each(&self, mut visit: impl FnMut(SubscriptionKind, &[u8], &BTreeSet<ClientId>)) {
        for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            self.subscribers_by_name
                .get(kind)
                .iter()
                .for_each(|(name, subscribers)| visit(kind, name, subscribers));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_memory_is_limited_and_freed_on_unsubscribe() {
        let (mut local, subscriber) = (LocalSubscriptions::default(), ClientId(1));
        let long = vec![b'x'; TOTAL_BYTES_MAX / 2];
        assert_eq!(local.subscribe(subscriber, SubscriptionKind::Channel, &long), Ok(true));
        assert_eq!(
            local.subscribe(subscriber, SubscriptionKind::Channel, &long),
            Ok(false),
            "already subscribed"
        );
        assert_eq!(
            local.subscribe(ClientId(2), SubscriptionKind::Pattern, &long),
            Err(SubscriptionLimitError)
        );
        assert_eq!(local.subscriptions_of(ClientId(2), SubscriptionKind::Pattern), []);
        assert!(local.unsubscribe(subscriber, SubscriptionKind::Channel, &long));
        assert_eq!(local.subscribe(ClientId(2), SubscriptionKind::Pattern, &long), Ok(true));
        assert!(local.unsubscribe(ClientId(2), SubscriptionKind::Pattern, &long));
        assert_eq!((local.bytes, local.names.len(), local.counts()), (0, 0, ByKind::default()));
    }

    #[test]
    fn a_client_gets_a_message_once_per_matching_subscription() {
        let mut local = LocalSubscriptions::default();
        for (subscriber, kind, name) in [
            (1, SubscriptionKind::Channel, "news"),
            (2, SubscriptionKind::Channel, "news"),
            (1, SubscriptionKind::Pattern, "n*"),
            (1, SubscriptionKind::Pattern, "x*"),
            (3, SubscriptionKind::Shard, "news"),
        ] {
            local.subscribe(ClientId(subscriber), kind, name.as_bytes()).unwrap();
        }
        let subscribers = |kind| -> Vec<(Option<ChannelName>, Vec<ClientId>)> {
            local
                .subscribers_by_name(kind, b"news")
                .into_iter()
                .map(|group| (group.pattern, group.subscribers))
                .collect()
        };
        let by_pattern = (Some(ChannelName::from(&b"n*"[..])), vec![ClientId(1)]);
        assert_eq!(
            subscribers(SubscriptionKind::Channel),
            [(None, vec![ClientId(1), ClientId(2)]), by_pattern]
        );
        assert_eq!(subscribers(SubscriptionKind::Shard), [(None, vec![ClientId(3)])]);
    }
}
