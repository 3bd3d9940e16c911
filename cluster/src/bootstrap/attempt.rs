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
    proposal_sent_at: Option<MonoMicros>,
    /// Maps each node that was asked for a promise to whether it has given that promise.
    pub(super) invited_nodes: BTreeMap<NodeId, bool>,
}

/// The required and the optional nodes that an attempt would invite, each with its incarnation number, and
/// the time at which each of the two sets last changed. A node proposes only once the sets have *settled*,
/// that is, have been unchanged for a while.
#[derive(Debug, Default)]
pub(super) struct SettlingTracker {
    required_nodes: BTreeMap<NodeId, u64>,
    required_changed_at: MonoMicros,
    optional_nodes: BTreeMap<NodeId, u64>,
    optional_changed_at: MonoMicros,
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
        let (ballot, own_id) = (proposal.ballot, self.options.member.id);
        let conflicting_proposer = match &self.promise {
            Some(current_promise) if self.view.is_attempt_aborted(&current_promise.ballot) => None,
            Some(current_promise) if current_promise.ballot.proposer == ballot.proposer => {
                // A proposer runs one attempt at a time. A proposal for a later attempt therefore releases
                // the current promise, and a proposal for an earlier attempt is obsolete.
                let sort_key = |ballot: &BootstrapBallot| (ballot.incarnation, ballot.attempt);
                if sort_key(&ballot) < sort_key(&current_promise.ballot) {
                    return;
                }
                None
            }
            Some(current_promise) => Some(current_promise.ballot.proposer),
            None if self.attempt.is_some() && own_id < ballot.proposer => Some(own_id),
            None => None,
        };
        let message = if let Some(other_proposer) = conflicting_proposer {
            BootstrapMessage::Busy { ballot, other_proposer }
        } else {
            // This node may have an attempt of its own. In that case this branch is reached only if the other
            // proposer has a lower ID and thus takes precedence, so this node aborts its own attempt before
            // it promises.
            self.abort_attempt(now);
            if self.promise.as_ref() != Some(&proposal) {
                self.promise = Some(proposal.clone());
                effects.push(BootstrapEffect::SavePromise(proposal));
            }
            BootstrapMessage::Promised { ballot }
        };
        effects.push(BootstrapEffect::Send { to: ballot.proposer, message });
    }

    /// Records that the node `from` has given its promise to the attempt that `ballot` identifies.
    pub(super) fn handle_promised(&mut self, from: NodeId, ballot: BootstrapBallot) {
        if let Some(attempt) = &mut self.attempt
            && attempt.ballot == ballot
            && let Some(has_promised) = attempt.invited_nodes.get_mut(&from)
        {
            *has_promised = true;
        }
    }

    /// Handles a reply in which the node `from` reports that it is already taking part in an attempt of
    /// `other_proposer`.
    ///
    /// If `from` is an optional node, it is left out of the attempt. If `from` is a required node, the
    /// proposer with the lower ID takes precedence: this node aborts its attempt if `other_proposer` has the
    /// lower ID, and otherwise keeps waiting for the promise.
    pub(super) fn handle_busy(
        &mut self,
        now: MonoMicros,
        from: NodeId,
        ballot: BootstrapBallot,
        other_proposer: NodeId,
    ) {
        let Ok(required_nodes) = self.required_nodes(now) else { return };
        let Some(attempt) = &mut self.attempt else { return };
        if attempt.ballot != ballot {
            return;
        }
        if required_nodes.is_none_or(|required_nodes| required_nodes.contains(&from)) {
            if other_proposer < self.options.member.id {
                self.abort_attempt(now);
            }
        } else if attempt.invited_nodes.get(&from) == Some(&false) {
            attempt.invited_nodes.remove(&from);
            self.skipped_until.insert(from, now.plus_millis(ATTEMPT_TIMEOUT_MS));
        }
    }

    /// Commits the current attempt if it has the required promises, or aborts it on timeout.
    pub(super) fn commit_or_abort(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        let Some(attempt) = &self.attempt else { return };
        let age_ms = now.micros_since(attempt.started_at) / 1_000;
        let promised_nodes: BTreeSet<NodeId> = attempt
            .invited_nodes
            .iter()
            .filter(|&(_, &has_promised)| has_promised)
            .map(|(&node, _)| node)
            .collect();
        let own_id = self.options.member.id;
        // Recompute the required nodes at commit time, since a node may have disappeared or changed its
        // seeds.
        let have_required_nodes_promised = matches!(self.required_nodes(now), Ok(Some(required_nodes))
            if required_nodes.iter().all(|node| *node == own_id || promised_nodes.contains(node)));
        let should_wait_for_optional_nodes =
            age_ms < OPTIONAL_NODES_TIMEOUT_MS && promised_nodes.len() < attempt.invited_nodes.len();
        if have_required_nodes_promised && !should_wait_for_optional_nodes {
            let members = promised_nodes.iter().filter_map(|&node| self.view.latest_status(node));
            let members: Vec<Member> = members.map(|status| status.member.clone()).collect();
            let topology = self.build_topology(attempt.ballot.cluster_id, members);
            self.join(topology.clone(), false, effects);
            for to in promised_nodes {
                let message = BootstrapMessage::Topology(Box::new(topology.clone()));
                effects.push(BootstrapEffect::Send { to, message });
            }
        } else if age_ms >= ATTEMPT_TIMEOUT_MS {
            self.abort_attempt(now);
        }
    }

    /// Starts an attempt if this node is the proposer and the sets of required and optional nodes have
    /// settled.
    pub(super) fn propose_if_ready(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        let own_id = self.options.member.id;
        let (Ok(Some(required_nodes)), None, None) = (self.required_nodes(now), &self.promise, &self.attempt)
        else {
            self.settling = SettlingTracker::default();
            return;
        };
        let optional_nodes = self.optional_nodes(now, &required_nodes);
        self.track_settling(now, &required_nodes, &optional_nodes);
        let unchanged_for_ms = |since: MonoMicros| now.micros_since(since) / 1_000;
        let is_settled = unchanged_for_ms(self.settling.required_changed_at) >= self.options.settle_ms
            && (unchanged_for_ms(self.settling.optional_changed_at) >= self.options.settle_ms
                || unchanged_for_ms(self.settling.required_changed_at)
                    >= SETTLE_PERIODS_MAX * self.options.settle_ms);
        if !self.is_proposer(&required_nodes) || !is_settled || now < self.retry_at {
            return;
        }
        self.attempt_count += 1;
        let ballot = BootstrapBallot {
            proposer: own_id,
            incarnation: self.options.member.incarnation,
            attempt: self.attempt_count,
            cluster_id: self.cluster_id(self.attempt_count),
        };
        let invited_nodes = required_nodes
            .iter()
            .chain(&optional_nodes)
            .filter(|&&node| node != own_id)
            .map(|&node| (node, false))
            .collect();
        self.attempt = Some(Attempt { ballot, started_at: now, proposal_sent_at: None, invited_nodes });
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

    /// If either set of nodes has changed since the previous call, records `now` as the time of that change.
    fn track_settling(
        &mut self,
        now: MonoMicros,
        required_nodes: &BTreeSet<NodeId>,
        optional_nodes: &BTreeSet<NodeId>,
    ) {
        let incarnations = |nodes: &BTreeSet<NodeId>| -> BTreeMap<NodeId, u64> {
            let incarnation =
                |node| self.view.latest_status(node).map_or(0, |status| status.member.incarnation);
            nodes.iter().map(|&node| (node, incarnation(node))).collect()
        };
        let (required_nodes, optional_nodes) = (incarnations(required_nodes), incarnations(optional_nodes));
        if required_nodes != self.settling.required_nodes {
            (self.settling.required_nodes, self.settling.required_changed_at) = (required_nodes, now);
        }
        if optional_nodes != self.settling.optional_nodes {
            (self.settling.optional_nodes, self.settling.optional_changed_at) = (optional_nodes, now);
        }
        // A change to the required nodes also restarts the wait for the optional nodes.
        self.settling.optional_changed_at =
            self.settling.optional_changed_at.max(self.settling.required_changed_at);
    }

    /// Sends the proposal, and periodically resends it, to the nodes that have not promised.
    pub(super) fn send_proposals(&mut self, now: MonoMicros, effects: &mut Vec<BootstrapEffect>) {
        let Some(attempt) = &mut self.attempt else { return };
        if attempt.proposal_sent_at.is_some_and(|at| now.micros_since(at) < STATUS_INTERVAL_MS * 1_000) {
            return;
        }
        attempt.proposal_sent_at = Some(now);
        let replication_factor = self.options.replication_factor;
        for (&to, _) in attempt.invited_nodes.iter().filter(|&(_, &has_promised)| !has_promised) {
            let (ballot, addr) = (attempt.ballot, self.options.member.peer_addr.clone());
            let message = BootstrapMessage::Propose { ballot, addr, replication_factor };
            effects.push(BootstrapEffect::Send { to, message });
        }
    }

    /// Aborts the current attempt, if any, and schedules an immediate status broadcast.
    pub(super) fn abort_attempt(&mut self, now: MonoMicros) {
        if self.attempt.take().is_some() {
            // The cluster ID is pseudorandom, so it also serves as the source of the jitter.
            let jitter =
                u64::try_from(self.cluster_id(self.attempt_count) % u128::from(BACKOFF_MS)).unwrap_or(0);
            self.retry_at = now.plus_millis(BACKOFF_MS + jitter);
            self.has_change_to_report = true;
        }
    }

    /// The cluster ID that attempt number `attempt` proposes. Never zero.
    pub(super) fn cluster_id(&self, attempt: u64) -> u128 {
        let mut hash_input = [0u8; 24];
        let (random, number) = hash_input.split_at_mut(16);
        random.copy_from_slice(&self.options.random_bits.to_le_bytes());
        number.copy_from_slice(&attempt.to_le_bytes());
        murmur3_128(&hash_input).max(1)
    }
}
