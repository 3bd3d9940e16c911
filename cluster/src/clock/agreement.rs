//! Clock agreement by median vote. Determines the *cluster time* that a node uses for timestamps and expiry:
//! its own wall clock, unless the other members' clocks outvote it.
//!
//! An operator or a bad time server can set a wall clock to the wrong time, but cannot change the monotonic
//! clock. The cluster time is therefore kept as an *offset* from the monotonic clock, and checked against the
//! wall clock once a second. In that check, called a *round*, the local wall clock counts as one vote, and so
//! does each peer's wall clock, if it was measured recently. The value of a vote is the offset of that wall
//! clock from the local monotonic clock. At least half of the votes lie on either side of the median, so a
//! minority of wrong clocks cannot move the median outside the range of the correct clocks. (Lamport and
//! Melliar-Smith, "Synchronizing Clocks in the Presence of Faults", 1985, use the mean after discarding
//! outliers. Gyre uses the median instead, because a wrong clock that is not discarded still shifts the
//! mean.) The median determines the cluster time as follows:
//!
//! - If the wall clock differs from the median by no more than the *allowed skew* (the configured limit on
//!   the difference between two members' clocks), the cluster time is the unmodified wall clock.
//! - Otherwise the cluster time is the median, until the wall clock is correct again.
//!
//! Between rounds the cluster time advances with the monotonic clock, so a wall clock jump has no effect
//! until the next round has compared the wall clock with the peers' clocks.
//!
//! **Ties.** An even number of votes has two medians, and any offset between them splits the votes evenly. Of
//! those offsets, the node picks the one that is nearest to its previous cluster time. A clock that jumps is
//! thus outvoted even in a two-node cluster, because on both nodes the previous cluster time is still close
//! to the wall clock that did not jump.
//!
//! A node that has just started has no previous cluster time, so it picks the offset nearest to the median of
//! its peers' cluster times. If no peer has a cluster time either, the node normally takes the lower of the
//! two medians of the votes. It takes the upper median only if the lower one is earlier than timestamps that
//! the node issued before it restarted, because the lower median must then come from a clock that was set
//! back. Of two plausible clocks, the earlier one is preferred because it does less harm if it is wrong: a
//! write whose timestamp is in the past is superseded by later writes, whereas a write whose timestamp is in
//! the future keeps overriding later writes.
//!
//! **Unreachable members.** The cluster time jumps by more than the allowed skew only if recent votes from a
//! majority of all members support the jump. A majority of the reachable members is not enough: if three of
//! five members are reachable, two wrong clocks would outvote the third, although they are a minority of the
//! cluster. As long as no majority of all members supports a jump, the previous cluster time keeps advancing
//! with the monotonic clock. A single-node cluster trusts its wall clock immediately, since there is no peer
//! that could ever confirm the time.
//!
//! **Startup.** A node has no cluster time, and must not issue timestamps, until it has the votes of a
//! majority, or until [`STARTUP_WAIT_MS_MAX`] has elapsed. Wherever a majority is required,
//! [`VOTES_NEEDED_MAX`] votes are enough, even in a large cluster in which they come from fewer than half of
//! the members.
//!
//! Peers vote with their wall clocks, not their cluster times. Otherwise nodes could keep adopting each
//! other's cluster times, and together move further and further from the real time.
//!
//! While the wall clocks of a majority are too far ahead, all nodes issue timestamps that lie in the future.
//! After those clocks have been corrected, most members' hybrid logical clocks (HLCs) remain ahead of the
//! cluster time. [`ClockVerdict::majority_hlc`] reports the HLC that a majority has reached, so that nodes do
//! not reject each other's messages for having timestamps that are too far ahead.

use std::collections::BTreeMap;

use gyre_storage::Hlc;

use super::sample::{Sample, to_signed};
use crate::message::ClockReading;
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Interval between rounds of voting, in milliseconds.
pub const ROUND_INTERVAL_MS: u64 = 1_000;
/// Interval between rounds of voting until the node has a cluster time, in milliseconds.
pub const STARTUP_ROUND_INTERVAL_MS: u64 = 100;
/// How long a starting node waits for a majority before it uses the votes it has, in milliseconds.
pub const STARTUP_WAIT_MS_MAX: u64 = 3_000;
/// Upper limit on the number of votes, including the node's own, that a decision needs. In a large cluster,
/// this many votes are accepted in place of a majority.
pub const VOTES_NEEDED_MAX: usize = 9;
/// Maximum number of peers that are *probed* (asked for their clock reading) per round. The peers that were
/// probed least recently go first.
pub const PROBES_MAX: usize = 4;
/// Maximum number of peers probed per round until the node has a cluster time.
pub const STARTUP_PROBES_MAX: usize = 16;
/// Age beyond which a sample (a measurement of one peer's clock) is discarded, in milliseconds.
pub const SAMPLE_AGE_MS_MAX: u64 = 60_000;
/// Maximum age of a sample that may move the cluster time by more than the allowed skew, in milliseconds. An
/// older sample may show a wrong clock that has since been fixed.
pub const FRESH_SAMPLE_AGE_MS_MAX: u64 = 5_000;
/// After a restart, the HLC starts from a persisted upper bound on the timestamps that the node has issued.
/// That bound is ahead of the last issued timestamp by at most this many milliseconds.
const PERSISTED_BOUND_LEAD_MS_MAX: u64 = 1_000;
/// A sample is discarded if its error bound exceeds both half of the allowed skew and this value, in
/// microseconds.
const TOLERATED_ERROR_US: u64 = 50_000;

/// The state of this node's wall clock relative to its peers' clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ClockState {
    /// The node has just started, and has not yet compared its clock with enough peers to have a cluster
    /// time.
    #[default]
    Settling,
    /// The clock is within the allowed skew of the median, or there are no peers.
    Agreed,
    /// The clock differs from the median by more than the allowed skew, so the cluster time is the median.
    Outvoted,
    /// The wall clock has jumped and too few peers are reachable to confirm the jump, so the previous cluster
    /// time keeps advancing with the monotonic clock.
    Unconfirmed,
}

impl ClockState {
    /// The name used in status reports.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The result of a round of voting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockVerdict {
    /// The cluster time minus the monotonic clock, in microseconds.
    pub offset_us: i64,
    /// The cluster time minus the wall clock, in microseconds. Zero while the cluster time follows the wall
    /// clock.
    pub correction_us: i64,
    pub state: ClockState,
    /// Number of clocks compared, including this node's.
    pub vote_count: usize,
    /// A lower bound on the HLC value that a majority of members has reached.
    pub majority_hlc: Hlc,
}

/// The measured skew of a peer's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skew {
    pub peer: NodeId,
    /// How far the peer's wall clock is ahead of this node's, in microseconds.
    pub ahead_us: i64,
    /// Error bound of `ahead_us`, in microseconds.
    pub error_us: u64,
}

impl Skew {
    /// Whether the skew exceeds `skew_ms_max` milliseconds even after allowing for measurement error.
    pub fn exceeds(&self, skew_ms_max: u64) -> bool {
        self.ahead_us.unsigned_abs() > skew_ms_max.saturating_mul(1_000).saturating_add(self.error_us)
    }
}

/// A node's clock agreement state. The [module documentation](self) describes the algorithm.
#[derive(Clone, Debug, Default)]
pub struct ClockAgreement {
    skew_us_max: i64,
    started_at: MonoMicros,
    /// The current measurement of each peer's clock.
    samples: BTreeMap<NodeId, Sample>,
    /// Sequence number of the last probe sent to each peer.
    last_probe_numbers: BTreeMap<NodeId, u64>,
    probes_sent: u64,
    /// The cluster time minus the monotonic clock, or `None` until there is a cluster time.
    offset_us: Option<i64>,
    verdict: ClockVerdict,
}

impl ClockAgreement {
    /// Creates the state of a process that started at `now`. `skew_ms_max` is the allowed clock skew.
    pub fn new(skew_ms_max: u64, now: MonoMicros) -> ClockAgreement {
        ClockAgreement {
            skew_us_max: to_signed(skew_ms_max.saturating_mul(1_000)),
            started_at: now,
            ..ClockAgreement::default()
        }
    }

    /// Whether the node has a cluster time and may issue timestamps.
    pub fn has_cluster_time(&self) -> bool {
        self.offset_us.is_some()
    }

    /// Selects the peers in `reachable` to probe in this round.
    pub fn select_probe_targets(&mut self, reachable: &[NodeId]) -> Vec<NodeId> {
        let probes_max = if self.has_cluster_time() { PROBES_MAX } else { STARTUP_PROBES_MAX };
        let mut peers: Vec<NodeId> = reachable.to_vec();
        peers.sort_by_key(|peer| self.last_probe_numbers.get(peer).copied());
        peers.truncate(probes_max);
        for &peer in &peers {
            self.probes_sent += 1;
            self.last_probe_numbers.insert(peer, self.probes_sent);
        }
        peers
    }

    /// Records the reply from `peer` to a probe sent at `sent_at`. The reply arrived at `now` with `reading`
    /// and the timestamp `hlc`.
    pub fn record_response(
        &mut self,
        peer: NodeId,
        sent_at: MonoMicros,
        now: MonoMicros,
        reading: ClockReading,
        hlc: Hlc,
    ) {
        if sent_at > now || sent_at < self.started_at {
            return;
        }
        let sample = Sample::new(sent_at, now, reading, hlc);
        if sample.error_us(now) > TOLERATED_ERROR_US.max(self.skew_us_max.unsigned_abs() / 2) {
            return;
        }
        let combined = self.samples.get(&peer).map_or(sample, |previous| previous.combine(sample, now));
        self.samples.insert(peer, combined);
    }

    /// The measured skew of each peer. `wall_us` is this node's wall clock, in microseconds since the Unix
    /// epoch.
    pub fn skews(&self, now: MonoMicros, wall_us: u64) -> Vec<Skew> {
        let own_offset_us = offset_from_monotonic(now, wall_us);
        let skew = |(&peer, sample): (&NodeId, &Sample)| Skew {
            peer,
            ahead_us: sample.offset_us.saturating_sub(own_offset_us),
            error_us: sample.error_us(now),
        };
        self.samples.iter().map(skew).collect()
    }

    /// The result of the last round.
    pub fn verdict(&self) -> ClockVerdict {
        self.verdict
    }

    /// Runs a round of voting among the local wall clock `wall_us` and the other members' clocks, and updates
    /// the cluster time. `members` includes this node, and `hlc` is this node's hybrid logical clock.
    pub fn run_round(&mut self, now: MonoMicros, wall_us: u64, hlc: Hlc, members: &[NodeId]) -> ClockVerdict {
        self.drop_stale_samples(now, members);
        let wall_offset_us = offset_from_monotonic(now, wall_us);
        let (offset, state) = if members.len() <= 1 {
            (wall_offset_us, ClockState::Agreed)
        } else if self.can_choose_time(now, members.len()) {
            self.choose_cluster_time(now, wall_offset_us, hlc, members.len())
        } else {
            (wall_offset_us, ClockState::Settling)
        };
        if state != ClockState::Settling {
            self.offset_us = Some(offset);
        }
        self.verdict = ClockVerdict {
            offset_us: offset,
            correction_us: offset.saturating_sub(wall_offset_us),
            state,
            vote_count: self.samples.len() + 1,
            majority_hlc: self.majority_hlc(hlc, members.len()),
        };
        self.verdict
    }

    fn drop_stale_samples(&mut self, now: MonoMicros, members: &[NodeId]) {
        self.samples
            .retain(|peer, sample| sample.age_us(now) <= SAMPLE_AGE_MS_MAX * 1_000 && members.contains(peer));
        self.last_probe_numbers.retain(|peer, _| members.contains(peer));
    }

    /// Whether this round can choose a cluster time: the node already has a cluster time, or it has the votes
    /// of a majority, or [`STARTUP_WAIT_MS_MAX`] has elapsed.
    fn can_choose_time(&self, now: MonoMicros, member_count: usize) -> bool {
        let has_wait_expired = now.micros_since(self.started_at) >= STARTUP_WAIT_MS_MAX * 1_000;
        self.has_cluster_time() || self.samples.len() + 1 >= votes_needed(member_count) || has_wait_expired
    }

    /// Returns the new cluster time and the state of the local wall clock. All times here are offsets from
    /// the monotonic clock, in microseconds.
    fn choose_cluster_time(
        &self,
        now: MonoMicros,
        wall_offset_us: i64,
        hlc: Hlc,
        member_count: usize,
    ) -> (i64, ClockState) {
        let previous_us = self.offset_us.or_else(|| self.median_peer_time());
        let reference_us = previous_us.unwrap_or(wall_offset_us);
        let votes =
            self.samples.values().map(|sample| sample.nearest_to(reference_us, now)).chain([wall_offset_us]);
        let votes: Vec<i64> = votes.collect();
        let exceeds_skew = |from: i64, to: i64| from.abs_diff(to) > self.skew_us_max.unsigned_abs();
        let (lower_median, upper_median) = medians(votes.clone());
        let initial_choice = || {
            if self.is_behind_issued_timestamps(lower_median, now, hlc) { upper_median } else { lower_median }
        };
        let mut chosen_us = previous_us
            .map_or_else(initial_choice, |previous_us| previous_us.clamp(lower_median, upper_median));
        if previous_us.is_some() && exceeds_skew(reference_us, chosen_us) {
            let supports_jump = |vote_us: i64| {
                exceeds_skew(reference_us, vote_us) && (vote_us > reference_us) == (chosen_us > reference_us)
            };
            let is_fresh = |sample: &&Sample| sample.age_us(now) <= FRESH_SAMPLE_AGE_MS_MAX * 1_000;
            let fresh_samples = self.samples.values().filter(is_fresh);
            let supporting_peers =
                fresh_samples.filter(|sample| supports_jump(sample.nearest_to(reference_us, now))).count();
            if supporting_peers + usize::from(supports_jump(wall_offset_us)) < votes_needed(member_count) {
                chosen_us = reference_us;
            }
        }
        if !exceeds_skew(chosen_us, wall_offset_us) {
            (wall_offset_us, ClockState::Agreed)
        } else if votes.len() >= votes_needed(member_count) {
            (chosen_us, ClockState::Outvoted)
        } else {
            (chosen_us, ClockState::Unconfirmed)
        }
    }

    /// Whether a clock at `offset_us` must be wrong, because it is behind the timestamps that this node
    /// issued before it restarted.
    fn is_behind_issued_timestamps(&self, offset_us: i64, now: MonoMicros, hlc: Hlc) -> bool {
        let last_issued_offset_us = offset_from_monotonic(
            now,
            hlc.millis().saturating_sub(PERSISTED_BOUND_LEAD_MS_MAX).saturating_mul(1_000),
        );
        offset_us < last_issued_offset_us.saturating_sub(self.skew_us_max)
    }

    /// The median of the peers' cluster times, as an offset from the local monotonic clock. `None` if no peer
    /// has a cluster time yet.
    fn median_peer_time(&self) -> Option<i64> {
        let times = self.samples.values().filter_map(|sample| Some(sample.offset_us + sample.correction_us?));
        let times: Vec<i64> = times.collect();
        (!times.is_empty()).then(|| medians(times).0)
    }

    /// The highest HLC value that more than half of the members are known to have reached.
    fn majority_hlc(&self, hlc: Hlc, member_count: usize) -> Hlc {
        let mut clocks: Vec<Hlc> = self.samples.values().map(|sample| sample.hlc).chain([hlc]).collect();
        clocks.sort_unstable_by(|a, b| b.cmp(a));
        clocks.get(member_count / 2).copied().unwrap_or(Hlc::ZERO)
    }
}

/// The number of votes that a decision needs: a majority of `member_count`, but at most [`VOTES_NEEDED_MAX`].
fn votes_needed(member_count: usize) -> usize {
    (member_count / 2 + 1).min(VOTES_NEEDED_MAX)
}

fn offset_from_monotonic(now: MonoMicros, wall_us: u64) -> i64 {
    to_signed(wall_us).saturating_sub(to_signed(now.0))
}

/// The lower and upper median. They are equal for an odd number of values, and zero for no values.
fn medians(mut values: Vec<i64>) -> (i64, i64) {
    values.sort_unstable();
    let value_at = |index: usize| values.get(index).copied().unwrap_or_default();
    (value_at(values.len().saturating_sub(1) / 2), value_at(values.len() / 2))
}

#[cfg(test)]
mod tests;
