//! Attempts to form a cluster: proposing, promising, and committing or aborting.
//!
//! In an attempt, one node (the *proposer*) asks other nodes to promise that they will not form any other
//! cluster. The attempt needs a promise from each *required* node: the proposer's seeds, their seeds, and so
//! on. All other reachable nodes that do not belong to a cluster yet are *optional*: they are invited, but
//! the cluster can form without them. The [parent module](super) describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::key::murmur3_128;

use super::{Bootstrap, BootstrapBallot, BootstrapEffect, BootstrapMessage, Promise, STATUS_INTERVAL_MS};
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::topology::Member;

/// How long an attempt waits for the promises of optional nodes, in milliseconds.
pub(super) const OPTIONAL_NODES_TIMEOUT_MS: u64 = 1_000;
/// How long an attempt waits for the promises of required nodes, in milliseconds.
pub(super) const ATTEMPT_TIMEOUT_MS: u64 = 4_000;
/// Minimum backoff after a failed attempt, in milliseconds. A random jitter of at most the same length is
/// added to it.
const BACKOFF_MS: u64 = 500;
/// Once the set of required nodes is stable, the proposer waits at most this many settling periods for the
/// set of optional nodes to stop changing. One period lasts
/// [`BootstrapOptions::settle_ms`](super::BootstrapOptions::settle_ms).
const SETTLE_PERIODS_MAX: u64 = 5;

/// An attempt in progress.
#[derive(Debug)]
pub(super) struct Attempt {
    ballot: BootstrapBallot,
    started_at: MonoMicros,
    sent_at: Option<MonoMicros>,
    /// Maps each node that was asked for a promise to whether it has given that promise.
    pub(super) invited: BTreeMap<NodeId, bool>,
}

/// The required and the optional nodes that an attempt would invite, each with its incarnation number, and
/// the time at which each of the two sets last changed. A node proposes only once the sets have *settled*,
/// that is, have been unchanged for a while.
#[derive(Debug, Default)]
pub(super) struct Settling {
    required_nodes: BTreeMap<NodeId, u64>,
    required_since: MonoMicros,
    optional_nodes: BTreeMap<NodeId, u64>,
    optional_since: MonoMicros,
}

impl Bootstrap {
    /// Handles another node's request for a promise. `proposal` is the promise that this node is asked to
    /// give.
    pub(super) fn handle_proposal(
        &mut self,
        now: MonoMicros,
        proposal: Promise,
        effects: &mut Vec<BootstrapEffect>,
    ) {
        let (ballot, me) = (proposal.ballot, self.options.member.id);
        let bound_to = match &self.promise {
            Some(current) if self.view.has_aborted(&current.ballot) => None,
            Some(current) if current.ballot.proposer == ballot.proposer => {
                // A proposer runs one attempt at a time. A proposal for a later attempt therefore releases
                // the current promise, and a proposal for an earlier attempt is obsolete.
                let order = |ballot: &BootstrapBallot| (ballot.incarnation, ballot.attempt);
                if order(&ballot) < order(&current.ballot) {
                    return;
                }
                None
            }
            Some(current) => Some(current.ballot.proposer),
            None if self.attempt.is_some() && me < ballot.proposer => Some(me),
            None => None,
        };
        let message = if let Some(holder) = bound_to {
            BootstrapMessage::Busy { ballot, holder }
        } else {
            // This node may have an attempt of its own. In that case this branch is reached only if the other
            // proposer has a lower ID and thus takes precedence, so this node aborts its own attempt before
            // it promises.
            self.end_attempt(now);
            if self.promise.as_ref() != Some(&proposal) {
                self.promise = Some(proposal.clone());
                effects.push(BootstrapEffect::SavePromise(proposal));
            }
            BootstrapMessage::Accept { ballot }
        };
        effects.push(BootstrapEffect::Send { to: ballot.proposer, message });
    }

    /// Records that the node `from` has given its promise to the attempt that `ballot` identifies.
    pub(super) fn handle_accept(&mut self, from: NodeId, ballot: BootstrapBallot) {
        if let Some(attempt) = &mut self.attempt
            && attempt.ballot == ballot
            && let Some(has_promised) = attempt.invited.get_mut(&from)
        {
            *has_promised = true;
        }
    }

    /// Handles a reply in which the node `from` reports that it is already committed to `other_proposer`.
    ///
    /// If `from` is an optional node, it is left out of the attempt. If `from` is a required node, the
    /// proposer with the lower ID takes precedence: this node aborts its attempt if `other_proposer` has the
    /// lower ID, and otherwise keeps waiting for the promise.
    pub(super) fn handle_busy(
        &mut self,
        now: MonoMicros,
        from: NodeId,
        ballot: BootstrapBallot,
        holder: NodeId,
    ) {
        let Ok(required_nodes) = self.required_nodes(now) else { return };
        let Some(attempt) = &mut self.attempt else { return };
        if attempt.ballot != ballot {
            return;
        }
        if required_nodes.is_none_or(|required_nodes| required_nodes.contains(&from)) {
            if holder < self.options.member.id {
                self.end_attempt(now);
            }
        } else if attempt.invited.get(&from) == Some(&false) {
            attempt.invited.remove(&from);
            self.skipped_until.insert(from, now.plus_millis(ATTEMPT_TIMEOUT_MS));
        }
    }

    /// Commits the current attempt if it has the required promises, or aborts it on timeout.
    pub(super) fn commit_or_abort(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        let Some(attempt) = &self.attempt else { return };
        let age_ms = now.micros_since(attempt.started_at) / 1_000;
        let promised: BTreeSet<NodeId> = attempt
            .invited
            .iter()
            .filter(|&(_, &has_promised)| has_promised)
            .map(|(&node, _)| node)
            .collect();
        let me = self.options.member.id;
        // Recompute the required nodes at commit time, since a node may have disappeared or changed its
        // seeds.
        let have_required_nodes_promised = matches!(self.required_nodes(now), Ok(Some(required_nodes))
            if required_nodes.iter().all(|node| *node == me || promised.contains(node)));
        let should_wait = age_ms < OPTIONAL_NODES_TIMEOUT_MS && promised.len() < attempt.invited.len();
        if have_required_nodes_promised && !should_wait {
            let members = promised.iter().filter_map(|&node| self.view.latest(node));
            let members: Vec<Member> = members.map(|status| status.member.clone()).collect();
            let topology = self.build_topology(attempt.ballot.cluster_id, members);
            self.join(topology.clone(), false, effects);
            for to in promised {
                let message = BootstrapMessage::Topology(Box::new(topology.clone()));
                effects.push(BootstrapEffect::Send { to, message });
            }
        } else if age_ms >= ATTEMPT_TIMEOUT_MS {
            self.end_attempt(now);
        }
    }

    /// Starts an attempt if this node is the proposer and the sets of required and optional nodes have
    /// settled.
    pub(super) fn propose(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        let me = self.options.member.id;
        let (Ok(Some(required_nodes)), None, None) = (self.required_nodes(now), &self.promise, &self.attempt)
        else {
            self.settling = Settling::default();
            return;
        };
        let optional_nodes = self.optional_nodes(now, &required_nodes);
        self.track_stability(now, &required_nodes, &optional_nodes);
        let stable_ms = |since: MonoMicros| now.micros_since(since) / 1_000;
        let is_settled = stable_ms(self.settling.required_since) >= self.options.settle_ms
            && (stable_ms(self.settling.optional_since) >= self.options.settle_ms
                || stable_ms(self.settling.required_since) >= SETTLE_PERIODS_MAX * self.options.settle_ms);
        if !self.is_proposer(&required_nodes) || !is_settled || now < self.retry_at {
            return;
        }
        self.attempts += 1;
        let ballot = BootstrapBallot {
            proposer: me,
            incarnation: self.options.member.incarnation,
            attempt: self.attempts,
            cluster_id: self.cluster_id(self.attempts),
        };
        let invited = required_nodes
            .iter()
            .chain(&optional_nodes)
            .filter(|&&node| node != me)
            .map(|&node| (node, false))
            .collect();
        self.attempt = Some(Attempt { ballot, started_at: now, sent_at: None, invited });
        // A node whose only seed is itself needs no promises, so it may be able to commit immediately.
        self.commit_or_abort(now, effects);
    }

    /// Whether this node is the proposer: the required node with the lowest ID.
    fn is_proposer(&self, required_nodes: &BTreeSet<NodeId>) -> bool {
        #[cfg(test)]
        if self.is_competing_proposer {
            return true;
        }
        required_nodes.first() == Some(&self.options.member.id)
    }

    /// Records `now` as the time of the last change of each set of nodes that differs from the previous call.
    fn track_stability(
        &mut self,
        now: MonoMicros,
        required_nodes: &BTreeSet<NodeId>,
        optional_nodes: &BTreeSet<NodeId>,
    ) {
        let incarnations = |nodes: &BTreeSet<NodeId>| -> BTreeMap<NodeId, u64> {
            let incarnation = |node| self.view.latest(node).map_or(0, |status| status.member.incarnation);
            nodes.iter().map(|&node| (node, incarnation(node))).collect()
        };
        let (required_nodes, optional_nodes) = (incarnations(required_nodes), incarnations(optional_nodes));
        if required_nodes != self.settling.required_nodes {
            (self.settling.required_nodes, self.settling.required_since) = (required_nodes, now);
        }
        if optional_nodes != self.settling.optional_nodes {
            (self.settling.optional_nodes, self.settling.optional_since) = (optional_nodes, now);
        }
        // A change to the required nodes also restarts the wait for the optional nodes.
        self.settling.optional_since = self.settling.optional_since.max(self.settling.required_since);
    }

    /// Sends the proposal, and periodically resends it, to the nodes that have not promised.
    pub(super) fn send_proposals(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        let Some(attempt) = &mut self.attempt else { return };
        if attempt.sent_at.is_some_and(|at| now.micros_since(at) < STATUS_INTERVAL_MS * 1_000) {
            return;
        }
        attempt.sent_at = Some(now);
        let replication_factor = self.options.replication_factor;
        for (&to, _) in attempt.invited.iter().filter(|&(_, &has_promised)| !has_promised) {
            let (ballot, addr) = (attempt.ballot, self.options.member.peer_addr.clone());
            let message = BootstrapMessage::Propose { ballot, addr, replication_factor };
            effects.push(BootstrapEffect::Send { to, message });
        }
    }

    /// Aborts the current attempt, if any, and schedules an immediate status broadcast.
    pub(super) fn end_attempt(&mut self, now: MonoMicros) {
        if self.attempt.take().is_some() {
            // The cluster ID is pseudorandom, so it also serves as the source of the jitter.
            let jitter = u64::try_from(self.cluster_id(self.attempts) % u128::from(BACKOFF_MS)).unwrap_or(0);
            self.retry_at = now.plus_millis(BACKOFF_MS + jitter);
            self.is_status_stale = true;
        }
    }

    /// The cluster ID that attempt number `attempt` proposes. Never zero.
    pub(super) fn cluster_id(&self, attempt: u64) -> u128 {
        let mut hash_input = [0u8; 24];
        let (random, number) = hash_input.split_at_mut(16);
        random.copy_from_slice(&self.options.random.to_le_bytes());
        number.copy_from_slice(&attempt.to_le_bytes());
        murmur3_128(&hash_input).max(1)
    }
}
