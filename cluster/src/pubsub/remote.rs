//! The subscriptions of other nodes' clients, as those nodes have announced them to this node.
//!
//! Each worker of another node counts how many of its clients subscribe to each channel and pattern, and
//! announces changes in these counts over its own link. After a reconnect or a ring change, the worker
//! announces all counts again, which is called a *resync*.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use gyre_commands::glob;

use super::{
    ChannelName, PubSubMessage, Recipients, RoutingView, SubscriptionKind, Topic, should_match_patterns,
};
use crate::coordinator::LinkId;
use crate::node::NodeId;

/// Identifies an incoming stream of announcements: the index of the local worker that receives them, and the
/// link over which they arrive.
pub type AnnouncementSource = (usize, LinkId);

#[derive(Default)]
pub(super) struct RemoteSubscriptions {
    announcements_by_source: BTreeMap<AnnouncementSource, Announcements>,
    /// Subscriber counts by topic (a channel or a pattern) and source.
    subscriber_counts: BTreeMap<(Topic, AnnouncementSource), i64>,
    /// The nodes that have not completed a resync for the current ring, and so may have subscribers that this
    /// node does not know of.
    unsynced_nodes: Vec<NodeId>,
    /// The cost of matching a channel name against all patterns: the sum of [`glob::cost_per_byte`] over the
    /// distinct patterns.
    pub(super) pattern_cost: usize,
}

/// The announcements received over one link.
struct Announcements {
    from: NodeId,
    topics: BTreeSet<Topic>,
    /// `None` until a resync has completed on this link. After that, it holds the ring epoch of that resync,
    /// the index of the sending worker, and the number of workers on the sending node.
    completed_resync: Option<(u64, u16, u16)>,
}

impl RemoteSubscriptions {
    pub(super) fn apply_announcement(
        &mut self,
        source: AnnouncementSource,
        from: NodeId,
        message: &PubSubMessage<'_>,
    ) {
        match message {
            PubSubMessage::ResyncStart => self.remove_source(source),
            PubSubMessage::SubscriberDelta { topic, delta } => {
                let announcements = self.announcements(source, from);
                announcements.topics.insert(topic.clone());
                self.pattern_cost += self.cost_if_unannounced(topic);
                let count = self.subscriber_counts.entry((topic.clone(), source)).or_default();
                *count = count.saturating_add(i64::from(*delta));
                if *count == 0 {
                    self.remove_count(topic, source);
                    self.announcements(source, from).topics.remove(topic);
                }
            }
            PubSubMessage::ResyncEnd { epoch, worker_index, worker_count } => {
                self.announcements(source, from).completed_resync =
                    Some((*epoch, *worker_index, *worker_count));
            }
            _ => {}
        }
    }

    fn announcements(&mut self, source: AnnouncementSource, from: NodeId) -> &mut Announcements {
        let no_announcements = || Announcements { from, topics: BTreeSet::new(), completed_resync: None };
        self.announcements_by_source.entry(source).or_insert_with(no_announcements)
    }

    pub(super) fn remove_source(&mut self, source: AnnouncementSource) {
        let topics = self
            .announcements_by_source
            .remove(&source)
            .map(|announcements| announcements.topics)
            .unwrap_or_default();
        for topic in topics {
            self.remove_count(&topic, source);
        }
    }

    fn remove_count(&mut self, topic: &Topic, source: AnnouncementSource) {
        self.subscriber_counts.remove(&(topic.clone(), source));
        self.pattern_cost -= self.cost_if_unannounced(topic);
    }

    /// The [`glob::cost_per_byte`] of `topic` if it is a pattern that no source has announced, and otherwise
    /// 0.
    fn cost_if_unannounced(&self, topic: &Topic) -> usize {
        match topic {
            Topic::Pattern(pattern) if self.node_counts_of(topic).next().is_none() => {
                glob::cost_per_byte(pattern)
            }
            _ => 0,
        }
    }

    /// Recomputes `unsynced_nodes`: the nodes on which at least one worker has not completed a resync for the
    /// epoch of `view`.
    pub(super) fn update_unsynced_nodes(&mut self, view: &RoutingView) {
        let mut resyncs = BTreeMap::<NodeId, (BTreeSet<u16>, u16)>::new();
        for announcements in self.announcements_by_source.values() {
            if let Some((epoch, worker_index, announced_worker_count)) = announcements.completed_resync
                && epoch == view.epoch
            {
                let (synced_workers, worker_count) = resyncs.entry(announcements.from).or_default();
                synced_workers.insert(worker_index);
                *worker_count = announced_worker_count;
            }
        }
        let is_synced = |node: &NodeId| {
            resyncs.get(node).is_some_and(|(synced_workers, worker_count)| {
                synced_workers.len() >= usize::from(*worker_count)
            })
        };
        let mut unsynced_nodes: Vec<NodeId> = view.peers().chain(self.announcing_nodes()).collect();
        unsynced_nodes.retain(|node| !is_synced(node));
        self.unsynced_nodes = unsynced_nodes;
    }

    pub(super) fn unsynced_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.unsynced_nodes.iter().copied()
    }

    /// The nodes from which this node has received announcements. A node appears once for each link.
    pub(super) fn announcing_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.announcements_by_source.values().map(|announcements| announcements.from)
    }

    /// The number of subscribers of `topic` on other nodes. For a channel, this excludes the subscribers of
    /// patterns that match it.
    pub(super) fn subscriber_count(&self, topic: &Topic) -> usize {
        self.node_counts_of(topic).map(|(_, count)| count).sum()
    }

    fn node_counts_of(&self, topic: &Topic) -> impl Iterator<Item = (NodeId, usize)> {
        let (first, last) = ((topic.clone(), SOURCE_MIN), (topic.clone(), SOURCE_MAX));
        self.subscriber_counts
            .range(first..=last)
            .map(|((_, source), count)| self.node_and_count(source, *count))
    }

    fn node_and_count(&self, source: &AnnouncementSource, count: i64) -> (NodeId, usize) {
        let from =
            self.announcements_by_source.get(source).map_or(NodeId(0), |announcements| announcements.from);
        (from, usize::try_from(count).unwrap_or(0))
    }

    /// All announced patterns, each with the source of the announcement and the subscriber count.
    fn all_patterns(&self) -> impl Iterator<Item = (&ChannelName, &AnnouncementSource, i64)> {
        let first = (Topic::Pattern(ChannelName::default()), SOURCE_MIN);
        self.subscriber_counts.range((Included(first), Unbounded)).filter_map(|((topic, source), count)| {
            match topic {
                Topic::Pattern(pattern) => Some((pattern, source, *count)),
                Topic::Channel(_) => None,
            }
        })
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = ChannelName> + '_ {
        self.all_patterns().map(|(pattern, ..)| ChannelName::clone(pattern))
    }

    /// Adds the nodes that have matching subscribers, and their subscriber counts, to `recipients`.
    pub(super) fn add_recipients(&self, recipients: &mut Recipients, kind: SubscriptionKind, channel: &[u8]) {
        let topic = Topic::new(kind, channel);
        let mut add = |(node, count)| {
            recipients.nodes.push(node);
            recipients.recipient_count += count;
        };
        self.node_counts_of(&topic).for_each(&mut add);
        // The same pattern is often announced by many nodes. Equal patterns are adjacent in
        // `subscriber_counts`, so remembering the last result is enough to match each pattern against the
        // channel only once.
        let mut last_result: Option<(&ChannelName, bool)> = None;
        let should_match_patterns = should_match_patterns(kind, channel, self.pattern_cost);
        for (pattern, source, count) in self.all_patterns().take_while(|_| should_match_patterns) {
            let cached = last_result.filter(|(cached, _)| *cached == pattern);
            let (_, is_match) =
                *last_result.insert(cached.unwrap_or_else(|| (pattern, glob::matches(pattern, channel))));
            if is_match {
                add(self.node_and_count(source, count));
            }
        }
    }
}

const SOURCE_MIN: AnnouncementSource = (0, LinkId(0));
const SOURCE_MAX: AnnouncementSource = (usize::MAX, LinkId(u64::MAX));
