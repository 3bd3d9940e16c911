//! Member expiry: detects members that have been down for longer than the grace period, so that tombstone GC
//! can proceed without them.
//!
//! Each node tracks how long it has observed each member to be down, and persists that periodically. Downtime
//! accrues only while the observer runs and sees a majority of the members up, so neither a shutdown of the
//! whole cluster nor the isolation of the observer counts. It resets when the member is seen up or has
//! restarted. Once a member's downtime exceeds the grace period, the observer gossips a vote against it
//! ([`Absences::votes`]).
//!
//! A member expires ([`Topology::lapse`](crate::topology::Topology::lapse)) when all of the following hold:
//!
//! - *Every other* unexpired member is up and votes for the expiry. Tombstone GC cannot proceed while another
//!   member is down, so a smaller quorum would gain nothing, and any member that has seen the node recently
//!   has a veto.
//! - The voters are a majority of all members, so only one side of a network partition can expire a member.
//! - No other replica of any of its slots is expired, and all of them have computed their retention floor
//!   since they started. (A node that returned empty does so only after anti-entropy has covered all of its
//!   slots with all of their replicas.) A slot thus loses one replica at a time, as with a disk failure, and
//!   is fully replicated again before it can lose the next.
//! - Each of its slots has another replica.
//!
//! This is a pure core: the shell reports which members are up, persists the downtimes, and performs the
//! effects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_storage::SLOTS;

use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;
use crate::wire::{Malformed, Reader, put_count};

/// Maximum number of members that a node votes to expire at a time.
pub const VOTES_MAX: usize = 16;
/// Cap on the time counted between two steps. A longer gap means that the process was frozen and observed
/// nothing.
const STEP_MAX: Duration = Duration::from_secs(10);
/// Downtimes are persisted this many times per grace period, but at most once per `SAVE_EVERY_MIN`. A crash
/// loses up to one interval.
const SAVE_PARTS: u32 = 72;
const SAVE_EVERY_MIN: Duration = Duration::from_secs(1);
const VERSION: u8 = 1;
/// Maximum number of entries in the persisted record.
const ABSENCES_MAX: usize = crate::topology::MEMBERS_MAX;

/// A vote to expire a member: the voter has observed this incarnation to be down for longer than the grace
/// period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vote {
    pub member: NodeId,
    /// The member's latest known incarnation.
    pub incarnation: u64,
}

/// The observed state of another member.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    pub is_up: bool,
    /// Its latest incarnation in the topology document.
    pub incarnation: u64,
    /// Whether it has published a retention floor, which implies that its data is complete.
    pub is_whole: bool,
    /// Its expiry votes.
    pub votes: Vec<Vote>,
}

/// An action for the shell to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AbsenceEffect {
    /// Persist the encoded downtimes.
    Save(Vec<u8>),
    /// Mark the member as expired in the topology document.
    Lapse(Vote),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Absence {
    incarnation: u64,
    away: Duration,
}

/// How long this node has observed each member to be down. See the [module](self).
#[derive(Debug)]
pub struct Absences {
    node: NodeId,
    absences: BTreeMap<NodeId, Absence>,
    votes: Vec<Vote>,
    stepped_at: MonoMicros,
    saved_at: MonoMicros,
    /// The members in the last persisted record.
    saved: BTreeSet<NodeId>,
}

impl Absences {
    /// Creates the tracker of `node`, resuming from the persisted record `saved`, if any.
    pub fn new(node: NodeId, saved: Option<&[u8]>, now: MonoMicros) -> Result<Absences, Malformed> {
        let absences = saved.map_or(Ok(BTreeMap::new()), decode)?;
        let saved = absences.keys().copied().collect();
        Ok(Absences { node, absences, votes: Vec::new(), stepped_at: now, saved_at: now, saved })
    }

    /// This node's expiry votes as of the last step; at most [`VOTES_MAX`].
    pub fn votes(&self) -> &[Vote] {
        &self.votes
    }

    /// The observed downtime of `member`; `None` if it is not down.
    pub fn away(&self, member: NodeId) -> Option<Duration> {
        self.absences.get(&member).map(|absence| absence.away)
    }

    /// Advances to `now`. `observed` covers all other members of `ring`, `expired_members` holds the members that have
    /// already expired, and `is_complete` says whether this node has computed its own retention floor.
    pub fn step(
        &mut self,
        now: MonoMicros,
        grace: Duration,
        ring: &Ring,
        seen: &BTreeMap<NodeId, Seen>,
        lapsed: &BTreeSet<NodeId>,
        is_whole: bool,
    ) -> Vec<AbsenceEffect> {
        let passed = now.since(self.stepped_at).min(STEP_MAX);
        self.stepped_at = now;
        let up = 1 + seen.values().filter(|seen| seen.is_up).count();
        let is_majority = 2 * up > ring.members().len();
        self.count(passed, is_majority, seen, lapsed);
        let long = self.absences.iter().filter(|(_, absence)| absence.away >= grace);
        self.votes = long
            .map(|(&member, absence)| Vote { member, incarnation: absence.incarnation })
            .take(VOTES_MAX)
            .collect();
        let mut effects = Vec::new();
        if self.is_to_be_saved(now, grace) {
            (self.saved_at, self.saved) = (now, self.absences.keys().copied().collect());
            effects.push(AbsenceEffect::Save(self.encode()));
        }
        if is_majority && is_whole {
            let agreed = self.votes.iter().find(|vote| may_lapse(**vote, ring, seen, lapsed));
            effects.extend(agreed.map(|vote| AbsenceEffect::Lapse(*vote)));
        }
        effects
    }

    fn count(
        &mut self,
        passed: Duration,
        is_majority: bool,
        seen: &BTreeMap<NodeId, Seen>,
        lapsed: &BTreeSet<NodeId>,
    ) {
        let is_away =
            |member: &NodeId| !lapsed.contains(member) && seen.get(member).is_some_and(|seen| !seen.is_up);
        self.absences.retain(|member, _| is_away(member));
        for (&member, seen) in seen.iter().filter(|(member, _)| **member != self.node && is_away(member)) {
            let fresh = Absence { incarnation: seen.incarnation, away: Duration::ZERO };
            let absence = self.absences.entry(member).or_insert(fresh);
            if absence.incarnation != seen.incarnation {
                *absence = fresh;
            }
            if is_majority {
                absence.away += passed;
            }
        }
    }

    fn is_to_be_saved(&self, now: MonoMicros, grace: Duration) -> bool {
        let is_other = !self.saved.iter().eq(self.absences.keys());
        let every = (grace / SAVE_PARTS).max(SAVE_EVERY_MIN);
        is_other || (!self.absences.is_empty() && now.since(self.saved_at) >= every)
    }

    /// `version u8 = 1 | count u16 × { member, incarnation, milliseconds: u64 }`, little-endian, ascending by member.
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_count(&mut out, self.absences.len());
        for (member, Absence { incarnation, away }) in &self.absences {
            let away_ms = u64::try_from(away.as_millis()).unwrap_or(u64::MAX);
            for number in [member.0, *incarnation, away_ms] {
                out.extend_from_slice(&number.to_le_bytes());
            }
        }
        out
    }
}

/// Whether the member may expire under the rules in the [module](self) documentation. This node's own consent
/// is `vote` itself.
fn may_lapse(vote: Vote, ring: &Ring, seen: &BTreeMap<NodeId, Seen>, lapsed: &BTreeSet<NodeId>) -> bool {
    let mut others = seen.iter().filter(|(member, _)| **member != vote.member && !lapsed.contains(member));
    let agree = others.all(|(_, other)| other.is_up && other.is_whole && other.votes.contains(&vote));
    agree
        && (0..SLOTS).filter(|&slot| ring.is_replica(vote.member, slot)).all(|slot| {
            let others = ring.replicas(slot).iter().filter(|&&replica| replica != vote.member);
            let (all, gone) = others
                .fold((0, 0), |(all, gone), replica| (all + 1, gone + usize::from(lapsed.contains(replica))));
            all > 0 && gone == 0
        })
}

fn decode(bytes: &[u8]) -> Result<BTreeMap<NodeId, Absence>, Malformed> {
    let mut reader = Reader::new(bytes);
    if reader.u8()? != VERSION {
        return Err(Malformed);
    }
    let absences = reader.list(ABSENCES_MAX, |reader| {
        let (member, incarnation) = (NodeId(reader.u64()?), reader.u64()?);
        Ok((member, Absence { incarnation, away: Duration::from_millis(reader.u64()?) }))
    })?;
    reader.end()?;
    Ok(absences.into_iter().collect())
}

#[cfg(test)]
mod tests;
