//! The subscriptions of this node's clients.

use std::collections::{BTreeMap, BTreeSet};

use gyre_commands::glob;

use super::{
    ByKind, ChannelName, SubscriberGroup, SubscriptionKind, SubscriptionLimitError, should_match_patterns,
};
use crate::tracking::ClientId;

/// Limit on the estimated memory use of all subscriptions of a node, in bytes.
const TOTAL_BYTES_MAX: usize = 256 << 20;
/// Estimated memory use of one subscription, excluding its name, in bytes.
const SUBSCRIPTION_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct LocalSubscriptions {
    /// The subscribers of each channel or pattern.
    subscribers: ByKind<BTreeMap<ChannelName, BTreeSet<ClientId>>>,
    /// The channels and patterns that each client subscribes to.
    subscribed_names: BTreeMap<ClientId, ByKind<BTreeSet<ChannelName>>>,
    /// The estimated memory use of all subscriptions.
    estimated_bytes: usize,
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
        let subscribers_by_name = self.subscribers.get_mut(kind);
        if subscribers_by_name.get(name).is_some_and(|subscribers| subscribers.contains(&subscriber)) {
            return Ok(false);
        }
        let new_total_bytes = self.estimated_bytes + name.len() + SUBSCRIPTION_BYTES;
        if new_total_bytes > TOTAL_BYTES_MAX {
            return Err(SubscriptionLimitError);
        }
        self.estimated_bytes = new_total_bytes;
        if kind == SubscriptionKind::Pattern && !subscribers_by_name.contains_key(name) {
            self.pattern_cost += glob::cost_per_byte(name);
        }
        let name: ChannelName = subscribers_by_name
            .get_key_value(name)
            .map_or_else(|| name.into(), |(name, _)| ChannelName::clone(name));
        subscribers_by_name.entry(ChannelName::clone(&name)).or_default().insert(subscriber);
        self.subscribed_names.entry(subscriber).or_default().get_mut(kind).insert(name);
        Ok(true)
    }

    /// Removes a subscription. Returns `false` if it did not exist.
    pub(super) fn unsubscribe(&mut self, subscriber: ClientId, kind: SubscriptionKind, name: &[u8]) -> bool {
        let subscribers_by_name = self.subscribers.get_mut(kind);
        let Some(subscribers) = subscribers_by_name.get_mut(name) else { return false };
        if !subscribers.remove(&subscriber) {
            return false;
        }
        if subscribers.is_empty() {
            subscribers_by_name.remove(name);
            if kind == SubscriptionKind::Pattern {
                self.pattern_cost -= glob::cost_per_byte(name);
            }
        }
        if let Some(names) = self.subscribed_names.get_mut(&subscriber) {
            names.get_mut(kind).remove(name);
            if names.channels.is_empty() && names.patterns.is_empty() && names.shard_channels.is_empty() {
                self.subscribed_names.remove(&subscriber);
            }
        }
        self.estimated_bytes -= name.len() + SUBSCRIPTION_BYTES;
        true
    }

    pub(super) fn subscriptions_of(&self, subscriber: ClientId, kind: SubscriptionKind) -> Vec<ChannelName> {
        self.subscribed_names
            .get(&subscriber)
            .map(|names| names.get(kind).iter().cloned().collect())
            .unwrap_or_default()
    }

    /// The channels or patterns of `kind` that have subscribers and whose names match the glob `pattern`.
    /// A pattern that fails [`glob::check`] matches nothing.
    pub(super) fn subscribed_names(&self, kind: SubscriptionKind, pattern: &[u8]) -> Vec<ChannelName> {
        let Ok(matcher) = glob::Matcher::new(pattern) else { return Vec::new() };
        let names = self.subscribers.get(kind).keys();
        names.filter(|name| matcher.matches(name)).cloned().collect()
    }

    /// The number of distinct channels, patterns and shard channels that have subscribers.
    pub(super) fn name_counts(&self) -> ByKind<usize> {
        let ByKind { channels, patterns, shard_channels } = &self.subscribers;
        ByKind { channels: channels.len(), patterns: patterns.len(), shard_channels: shard_channels.len() }
    }

    /// The number of clients that subscribe to the channel or pattern `name` itself. A client that only
    /// subscribes to a pattern that matches `name` is not counted.
    pub(super) fn subscriber_count(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        self.subscribers.get(kind).get(name).map_or(0, BTreeSet::len)
    }

    /// The clients that receive a message on `channel`: first the channel's own subscribers, then one group
    /// for each matching pattern. Patterns never match shard channels.
    pub(super) fn subscribers(&self, kind: SubscriptionKind, channel: &[u8]) -> Vec<SubscriberGroup> {
        let group = |pattern, subscribers: &BTreeSet<ClientId>| SubscriberGroup {
            pattern,
            subscribers: subscribers.iter().copied().collect(),
        };
        let channel_group =
            self.subscribers.get(kind).get(channel).map(|subscribers| group(None, subscribers));
        let should_match_patterns = should_match_patterns(kind, channel, self.pattern_cost);
        let patterns = self.subscribers.patterns.iter().take_while(|_| should_match_patterns);
        let matching_patterns = patterns.filter(|(pattern, _)| glob::matches(pattern, channel));
        channel_group
            .into_iter()
            .chain(
                matching_patterns
                    .map(|(pattern, subscribers)| group(Some(ChannelName::clone(pattern)), subscribers)),
            )
            .collect()
    }

    /// Calls `visit` for each channel and pattern, with its subscribers.
    pub(super) fn for_each(&self, mut visit: impl FnMut(SubscriptionKind, &[u8], &BTreeSet<ClientId>)) {
        for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            self.subscribers.get(kind).iter().for_each(|(name, subscribers)| visit(kind, name, subscribers));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_memory_is_limited_and_freed_on_unsubscribe() {
        let (mut local, subscriber) = (LocalSubscriptions::default(), ClientId(1));
        let long_name = vec![b'x'; TOTAL_BYTES_MAX / 2];
        assert_eq!(local.subscribe(subscriber, SubscriptionKind::Channel, &long_name), Ok(true));
        assert_eq!(
            local.subscribe(subscriber, SubscriptionKind::Channel, &long_name),
            Ok(false),
            "already subscribed"
        );
        assert_eq!(
            local.subscribe(ClientId(2), SubscriptionKind::Pattern, &long_name),
            Err(SubscriptionLimitError)
        );
        assert_eq!(local.subscriptions_of(ClientId(2), SubscriptionKind::Pattern), []);
        assert!(local.unsubscribe(subscriber, SubscriptionKind::Channel, &long_name));
        assert_eq!(local.subscribe(ClientId(2), SubscriptionKind::Pattern, &long_name), Ok(true));
        assert!(local.unsubscribe(ClientId(2), SubscriptionKind::Pattern, &long_name));
        assert_eq!(
            (local.estimated_bytes, local.subscribed_names.len(), local.name_counts()),
            (0, 0, ByKind::default())
        );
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
                .subscribers(kind, b"news")
                .into_iter()
                .map(|group| (group.pattern, group.subscribers))
                .collect()
        };
        let pattern_group = (Some(ChannelName::from(&b"n*"[..])), vec![ClientId(1)]);
        assert_eq!(
            subscribers(SubscriptionKind::Channel),
            [(None, vec![ClientId(1), ClientId(2)]), pattern_group]
        );
        assert_eq!(subscribers(SubscriptionKind::Shard), [(None, vec![ClientId(3)])]);
    }
}
