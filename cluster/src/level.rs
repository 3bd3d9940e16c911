//! Consistency levels and quorum tracking.

use crate::ring::{DatacenterLabels, bit};
use crate::topology::REPLICATION_FACTOR_MAX;

/// Maximum number of replicas of a key: the upper limit of `replication-factor`.
pub const REPLICAS_MAX: usize = REPLICATION_FACTOR_MAX as usize;

/// How many replicas of a key must reply for a request to succeed.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::IntoStaticStr,
    strum::EnumString,
    strum::FromRepr,
    strum::VariantArray,
)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE", ascii_case_insensitive)]
#[repr(u8)]
pub enum Consistency {
    /// Any one replica in the coordinator's datacenter.
    LocalOne,
    /// Another name for [`Consistency::LocalOne`].
    One,
    /// A majority of the replicas in the coordinator's datacenter.
    LocalQuorum,
    /// A majority of all replicas.
    Quorum,
    /// A majority of the replicas in each datacenter.
    EachQuorum,
    /// All replicas in the coordinator's datacenter.
    LocalAll,
    /// All replicas.
    All,
}

impl Consistency {
    /// The number of replies required. `replica_count` is the number of the key's replicas. It includes those
    /// that are down, so that at most one side of a network partition can have a majority.
    #[must_use]
    pub const fn needed(self, replica_count: usize) -> usize {
        match self {
            Consistency::LocalOne | Consistency::One => 1,
            Consistency::LocalQuorum | Consistency::Quorum | Consistency::EachQuorum => replica_count / 2 + 1,
            Consistency::LocalAll | Consistency::All if replica_count == 0 => 1,
            Consistency::LocalAll | Consistency::All => replica_count,
        }
    }

    /// Which replicas take part.
    #[must_use]
    pub const fn scope(self) -> Scope {
        match self {
            Consistency::Quorum | Consistency::EachQuorum | Consistency::All => Scope::Global,
            _ => Scope::Local,
        }
    }

    /// The name the `CONSISTENCY` command uses.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The encoding in peer messages.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        self as u8 + 1
    }

    /// Decodes a byte from a peer message. Returns `None` if it is invalid.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Consistency> {
        Consistency::from_repr(byte.wrapping_sub(1))
    }
}

/// The replicas that take part in an operation. With one datacenter, there is no difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Those in the coordinator's datacenter. Writes are [shipped](crate::shipping) to the others.
    Local,
    /// Those in the coordinator's datacenter even while it is joining, when `Local` stands for all replicas.
    Gateway,
    /// All of them, without fallbacks.
    Global,
}

/// Whether quorums are sloppy or strict when replicas are down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "UPPERCASE", ascii_case_insensitive)]
pub enum QuorumMode {
    /// The next nodes clockwise on the ring act as fallbacks for down replicas, and their replies count
    /// (Dynamo, section 4.6).
    #[default]
    Sloppy,
    /// Only replies from the key's own replicas count.
    Strict,
}

impl QuorumMode {
    /// The name the `CONSISTENCY` command uses.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// An operation's consistency level and quorum mode. Converting a [`Consistency`] into a `Level` selects the
/// sloppy mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Level {
    /// How many replicas must reply.
    pub consistency: Consistency,
    /// Whether replies from fallbacks count toward the quorum.
    pub quorum_mode: QuorumMode,
}

impl Level {
    /// The bit that marks a strict level in peer messages.
    const STRICT_BIT: u8 = 0x10;

    /// The level that combines `consistency` with a strict quorum, in which fallbacks do not count.
    #[must_use]
    pub const fn strict(consistency: Consistency) -> Level {
        Level { consistency, quorum_mode: QuorumMode::Strict }
    }

    /// See [`Consistency::needed`].
    #[must_use]
    pub const fn needed(self, replica_count: usize) -> usize {
        self.consistency.needed(replica_count)
    }

    /// The encoding in peer messages.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self.quorum_mode {
            QuorumMode::Sloppy => self.consistency.to_byte(),
            QuorumMode::Strict => self.consistency.to_byte() | Level::STRICT_BIT,
        }
    }

    /// Decodes a byte from a peer message. Returns `None` if it is invalid.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Level> {
        let quorum_mode = if byte & Level::STRICT_BIT == 0 { QuorumMode::Sloppy } else { QuorumMode::Strict };
        match Consistency::from_byte(byte & !Level::STRICT_BIT) {
            Some(consistency) => Some(Level { consistency, quorum_mode }),
            None => None,
        }
    }
}

impl From<Consistency> for Level {
    fn from(consistency: Consistency) -> Level {
        Level { consistency, quorum_mode: QuorumMode::default() }
    }
}

/// The status of a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumStatus {
    /// More replies are needed and may still arrive.
    Pending,
    /// Enough replicas have replied.
    Met,
    /// So many replicas have failed that the quorum can no longer be met.
    Lost,
}

/// Counts the acknowledgments from one or two sets of replicas. Each set must provide a given number of
/// acknowledgments.
///
/// Replicas are identified by their index in the key's preference list, which has at most twelve entries. A
/// consistency level normally needs one set. During a ring transition it needs a joint quorum: one set for
/// the old owners and one for the new owners. The two sets may overlap.
///
/// Duplicate replies count once. A replica that was recorded as failed may still acknowledge later. Once a
/// replica has acknowledged, a failure reported for it is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// Each set is a pair: a bitmask of replica indexes, and the number of acknowledgments required from
    /// those replicas.
    sets: [(u16, u8); 2],
    /// If global, each set must also provide a majority in each datacenter.
    datacenters: DatacenterLabels,
    /// Bitmask of the replicas that have acknowledged.
    acked: u16,
    /// Bitmask of the replicas that have failed and have not acknowledged since.
    failed: u16,
}

impl Quorum {
    /// Creates a quorum that requires acknowledgments from `needed` of the replicas in `mask`. If `mask` has
    /// fewer than `needed` replicas, the status is [`QuorumStatus::Lost`] from the start.
    #[must_use]
    pub fn of(mask: u16, needed: usize) -> Quorum {
        let needed = u8::try_from(needed).unwrap_or(u8::MAX);
        Quorum {
            sets: [(mask, needed), (0, 0)],
            datacenters: DatacenterLabels::default(),
            acked: 0,
            failed: 0,
        }
    }

    /// Creates a quorum that requires a majority of the replicas in `mask` in each of their `datacenters`.
    #[must_use]
    pub fn in_each(mask: u16, datacenters: DatacenterLabels) -> Quorum {
        let needed: usize = datacenters
            .split(mask)
            .map(|group| Consistency::Quorum.needed(group.count_ones() as usize))
            .sum();
        Quorum { datacenters, ..Quorum::of(mask, needed.max(1)) }
    }

    /// Creates the joint quorum of `self` and `other`, with no replies yet. Neither may be a joint quorum
    /// already.
    #[must_use]
    pub fn joint_with(self, other: Quorum) -> Quorum {
        let ([first, _], [second, _]) = (self.sets, other.sets);
        Quorum { sets: [first, second], acked: 0, failed: 0, ..self }
    }

    /// A copy of this quorum that requires the same acknowledgments, but has no replies yet.
    #[must_use]
    pub fn without_replies(self) -> Quorum {
        Quorum { acked: 0, failed: 0, ..self }
    }

    /// A copy of this quorum in which the replicas in `mask` count as failed, even if they have acknowledged.
    #[must_use]
    pub fn excluding(self, mask: u16) -> Quorum {
        Quorum { acked: self.acked & !mask, failed: self.failed | mask, ..self }
    }

    /// Records an acknowledgment from replica `index`.
    pub fn ack(&mut self, index: usize) {
        self.acked |= bit(index);
        self.failed &= !self.acked;
    }

    /// Records that replica `index` will not acknowledge: it rejected the request or went down, or the
    /// request was never sent.
    pub fn fail(&mut self, index: usize) {
        self.failed |= bit(index) & !self.acked;
    }

    /// Whether replica `index` has acknowledged.
    #[must_use]
    pub fn has_acked(&self, index: usize) -> bool {
        self.acked & bit(index) != 0
    }

    /// Whether replica `index` has failed and has not acknowledged since.
    #[must_use]
    pub fn has_failed(&self, index: usize) -> bool {
        self.failed & bit(index) != 0
    }

    /// Bitmask of the replicas that have neither acknowledged nor failed.
    #[must_use]
    pub fn pending_mask(&self) -> u16 {
        self.mask() & !(self.acked | self.failed)
    }

    /// The number of acknowledgments.
    #[must_use]
    pub fn acked(&self) -> usize {
        self.acked.count_ones() as usize
    }

    /// Whether all replicas have acknowledged.
    #[must_use]
    pub fn have_all_acked(&self) -> bool {
        self.mask() & !self.acked == 0
    }

    /// The number of acknowledgments required. For a joint quorum, this is the number for the set that
    /// requires more acknowledgments.
    #[must_use]
    pub fn needed(&self) -> usize {
        self.sets.iter().map(|(_, needed)| usize::from(*needed)).max().unwrap_or_default()
    }

    /// The current status.
    #[must_use]
    pub fn status(&self) -> QuorumStatus {
        if self.is_met_with(0) {
            QuorumStatus::Met
        } else if self.is_met_with(!self.failed) {
            QuorumStatus::Pending
        } else {
            QuorumStatus::Lost
        }
    }

    /// Whether the quorum would be met if the replicas in the bitmask `additional` also acknowledged.
    #[must_use]
    pub fn is_met_with(&self, additional: u16) -> bool {
        let acked = self.acked | additional;
        self.sets.iter().all(|(mask, needed)| (mask & acked).count_ones() >= u32::from(*needed))
            && (!self.datacenters.is_global() || self.has_local_majorities(acked))
    }

    #[cold]
    fn has_local_majorities(&self, acked: u16) -> bool {
        let mut groups = self.sets.iter().flat_map(|(mask, _)| self.datacenters.split(*mask));
        groups.all(|group| 2 * (group & acked).count_ones() > group.count_ones())
    }

    fn mask(&self) -> u16 {
        self.sets.iter().fold(0, |all, (mask, _)| all | mask)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_a_majority_of_all_replicas() {
        for (replica_count, one, quorum, all) in
            [(1, 1, 1, 1), (2, 1, 2, 2), (3, 1, 2, 3), (4, 1, 3, 4), (5, 1, 3, 5), (6, 1, 4, 6), (7, 1, 4, 7)]
        {
            assert_eq!(Consistency::One.needed(replica_count), one);
            assert_eq!(Consistency::Quorum.needed(replica_count), quorum);
            assert_eq!(Consistency::All.needed(replica_count), all);
        }
    }

    #[test]
    fn no_consistency_level_can_be_met_with_an_empty_preference_list() {
        for level in [Consistency::One, Consistency::Quorum, Consistency::All] {
            assert_eq!(Quorum::of(0, level.needed(0)).status(), QuorumStatus::Lost);
        }
    }

    #[test]
    fn levels_round_trip_through_their_encoding() {
        for level in [Consistency::One, Consistency::Quorum, Consistency::All] {
            for level in [Level::from(level), Level::strict(level)] {
                assert_eq!(Level::from_byte(level.to_byte()), Some(level));
            }
        }
        for byte in [0, 9, 0x10, 0x22, 0xff] {
            assert_eq!(Level::from_byte(byte), None);
        }
    }

    /// Columns: the number of acknowledgments needed, the number of replicas, the replies in order (`+i`:
    /// replica `i` acknowledges, `-i`: it fails, `.`: no replies), the expected status, the expected number
    /// of acknowledgments, and whether every replica has acknowledged or failed.
    const SINGLE_SET_CASES: &str = "
        1 1  .           pending 0 no
        1 1  +0          met     1 yes
        1 1  -0          lost    0 yes
        2 3  +0          pending 1 no
        2 3  +0 +0       pending 1 no
        2 3  +0 +2       met     2 no
        2 3  +0 +1 +2    met     3 yes
        2 3  -0          pending 0 no
        2 3  -0 -1       lost    0 no
        2 3  -0 -0       pending 0 no
        2 3  +1 -0       pending 1 no
        2 3  +1 -0 -2    lost    1 yes
        2 3  +1 -1       pending 1 no
        2 3  -1 +1 +0    met     2 no
        3 3  +0 +1       pending 2 no
        3 3  +0 +1 -2    lost    2 yes
        3 3  +0 +1 +2    met     3 yes
        4 7  +0 +1 +2 +6 met     4 no
        4 7  -0 -1 -2    pending 0 no
        4 7  -0 -1 -2 -3 lost    0 no
        3 2  .           lost    0 no
        2 3  +16         pending 0 no
    ";

    #[test]
    fn each_sequence_of_replies_results_in_the_expected_quorum_status() {
        for line in SINGLE_SET_CASES.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let columns: Vec<&str> = line.split_whitespace().collect();
            let (events, expected) = columns[2..].split_at(columns.len() - 5);
            let replica_count: u32 = columns[1].parse().unwrap();
            let mut quorum = Quorum::of((1 << replica_count) - 1, columns[0].parse().unwrap());
            for event in events.iter().filter(|event| **event != ".") {
                let index = event[1..].parse().unwrap();
                if event.starts_with('+') { quorum.ack(index) } else { quorum.fail(index) }
            }
            let status = format!("{:?}", quorum.status()).to_lowercase();
            let has_no_pending_replicas = if quorum.pending_mask() == 0 { "yes" } else { "no" };
            assert_eq!(
                [&*status, &*quorum.acked().to_string(), has_no_pending_replicas],
                *expected,
                "{line}"
            );
        }
    }

    /// Columns: one or two replica sets (`012:2` needs two of the replicas 0, 1 and 2), the indexes of the
    /// replicas that have acknowledged (`.` for none), and the expected status.
    const JOINT_QUORUM_CASES: &str = "
        012:1            .   pending
        012:2            .   pending
        012:2            1   pending
        012:2            01  met
        012:3            01  pending
        0123:3           01  pending
        0123:3           0   pending
        012:2   123:2    1   pending
        012:2   123:2    01  pending
        012:2   123:2    0   pending
        012:2   123:2    12  met
        012:2   345:2    01  pending
        012:2   345:2    014 pending
        012:2   345:2    0134 met
        01:1    12:1     1   met
        01:1    12:1     .   pending
        01:2    12:5     01  lost
    ";

    #[test]
    fn a_joint_quorum_needs_a_quorum_in_every_set() {
        let mask_of = |digits: &str| {
            digits.chars().filter_map(|digit| digit.to_digit(10)).fold(0, |mask, digit| mask | 1 << digit)
        };
        for line in JOINT_QUORUM_CASES.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let columns: Vec<&str> = line.split_whitespace().collect();
            let (sets, [acked, status]) = columns.split_at(columns.len() - 2) else { panic!("{line}") };
            let set = |set: &&str| {
                let (digits, needed) = set.split_once(':').unwrap();
                Quorum::of(mask_of(digits), needed.parse().unwrap())
            };
            let mut quorum = sets.iter().map(set).reduce(Quorum::joint_with).unwrap();
            (0..8).filter(|index| mask_of(acked) & bit(*index) != 0).for_each(|index| quorum.ack(index));
            assert_eq!(format!("{:?}", quorum.status()).to_lowercase(), *status, "{line}");
        }
    }
}
