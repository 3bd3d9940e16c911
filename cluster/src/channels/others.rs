//! The subscriptions that other nodes have announced.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use gyre_collections::glob;

use super::{Audience, Kind, Name, Route, Step, Topic};
use crate::coordinator::LinkId;
use crate::node::NodeId;

/// Identifies an incoming stream of announcements: the index of the local worker, and its link.
pub type Source = (usize, LinkId);

#[derive(Default)]
pub(super) struct Others {
    sources: BTreeMap<Source, Told>,
    /// Subscriber counts by topic and source.
    listening: BTreeMap<(Topic, Source), i64>,
    /// Nodes that may have subscribers that were not announced to this node.
    unknown: Vec<NodeId>,
}

/// The announcements received over one link.
struct Told {
    from: NodeId,
    topics: BTreeSet<Topic>,
    /// Set by a completed resync: its ring epoch, the sending worker, and the sender's number of workers.
    complete: Option<(u64, u16, u16)>,
}

impl Others {
    pub(super) fn hear(&mut self, source: Source, from: NodeId, step: &Step<'_>) {
        match step {
            Step::Anew => self.forget(source),
            Step::Listen { topic, change } => {
                let told = self.told(source, from);
                told.topics.insert(topic.clone());
                let count = self.listening.entry((topic.clone(), source)).or_default();
                *count = count.saturating_add(i64::from(*change));
                if *count == 0 {
                    self.listening.remove(&(topic.clone(), source));
                    self.told(source, from).topics.remove(topic);
                }
            }
            Step::Complete { epoch, worker, workers } => {
                self.told(source, from).complete = Some((*epoch, *worker, *workers));
            }
            _ => {}
        }
    }

    fn told(&mut self, source: Source, from: NodeId) -> &mut Told {
        let nothing = || Told { from, topics: BTreeSet::new(), complete: None };
        self.sources.entry(source).or_insert_with(nothing)
    }

    pub(super) fn forget(&mut self, source: Source) {
        let topics = self.sources.remove(&source).map(|told| told.topics).unwrap_or_default();
        for topic in topics {
            self.listening.remove(&(topic, source));
        }
    }

    /// Recomputes the nodes that have not completed a resync for the epoch of `route`.
    pub(super) fn look_who_is_unknown(&mut self, route: &Route) {
        let mut complete = BTreeMap::<NodeId, (BTreeSet<u16>, u16)>::new();
        for told in self.sources.values() {
            if let Some((epoch, worker, workers)) = told.complete
                && epoch == route.epoch
            {
                let (told_by, needed) = complete.entry(told.from).or_default();
                told_by.insert(worker);
                *needed = workers;
            }
        }
        let is_known = |node: &NodeId| {
            complete.get(node).is_some_and(|(told_by, needed)| told_by.len() >= usize::from(*needed))
        };
        let mut unknown: Vec<NodeId> = route.others().chain(self.linked()).collect();
        unknown.retain(|node| !is_known(node));
        self.unknown = unknown;
    }

    pub(super) fn unknown(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.unknown.iter().copied()
    }

    /// The nodes that have announced anything.
    pub(super) fn linked(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.sources.values().map(|told| told.from)
    }

    /// The number of remote subscribers of exactly `topic`.
    pub(super) fn count(&self, topic: &Topic) -> usize {
        self.of(topic).map(|(_, count)| count).sum()
    }

    fn of(&self, topic: &Topic) -> impl Iterator<Item = (NodeId, usize)> {
        let (first, last) = ((topic.clone(), FIRST), (topic.clone(), LAST));
        self.listening.range(first..=last).map(|((_, source), count)| self.node_and_count(source, *count))
    }

    fn node_and_count(&self, source: &Source, count: i64) -> (NodeId, usize) {
        let from = self.sources.get(source).map_or(NodeId(0), |told| told.from);
        (from, usize::try_from(count).unwrap_or(0))
    }

    /// All patterns, each with its source and subscriber count.
    fn all_patterns(&self) -> impl Iterator<Item = (&Name, &Source, i64)> {
        let first = (Topic::Pattern(Name::default()), FIRST);
        self.listening.range((Included(first), Unbounded)).filter_map(
            |((topic, source), count)| match topic {
                Topic::Pattern(pattern) => Some((pattern, source, *count)),
                Topic::Channel(_) => None,
            },
        )
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = Name> + '_ {
        self.all_patterns().map(|(pattern, ..)| Name::clone(pattern))
    }

    /// Adds the nodes that have matching subscribers, and their subscriber counts, to `recipients`.
    pub(super) fn add_to(&self, audience: &mut Audience, kind: Kind, channel: &[u8]) {
        let topic = Topic::new(kind, channel);
        let mut add = |(node, count)| {
            audience.nodes.push(node);
            audience.clients += count;
        };
        self.of(&topic).for_each(&mut add);
        // Many nodes have the same patterns. Equal patterns are adjacent, so each is matched only once.
        let mut last: Option<(&Name, bool)> = None;
        for (pattern, source, count) in self.all_patterns().filter(|_| kind == Kind::Channel) {
            let known = last.filter(|(known, _)| *known == pattern);
            let (_, is_match) =
                *last.insert(known.unwrap_or_else(|| (pattern, glob::matches(pattern, channel))));
            if is_match {
                add(self.node_and_count(source, count));
            }
        }
    }
}

const FIRST: Source = (0, LinkId(0));
const LAST: Source = (usize::MAX, LinkId(u64::MAX));
