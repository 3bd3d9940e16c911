//! Dotted version vector sets: a key's concurrent values, together with its causal history.
//!
//! The design follows Preguiça, Baquero, Almeida, Fonte and Gonçalves, *Dotted Version Vectors: Logical
//! Clocks for Optimistic Replication* (2010) and *Brief Announcement: Efficient Causality Tracking …* (2012),
//! in the compact form of Almeida et al., *Scalable and Accurate Causality Tracking for Eventually Consistent
//! Stores* (2014), section 5.
//!
//! Every write is made by one *actor*, and is identified by a *dot*: the pair of the actor and the write's
//! timestamp. A *version vector* gives, for each actor, the timestamp up to which all its writes have been
//! seen. The vector is said to *cover* the dots of those writes. A sibling set consists of a version vector
//! and the *siblings*: the values whose dots the vector covers and that have not been replaced. A read
//! returns the set's version vector as its causal *context*. A client that passes this context to a later
//! write replaces exactly the values that it has read. Two clients that write concurrently do not replace
//! each other's values, even if the same actor executes both writes.
//!
//! Differences from the papers:
//! - Dots contain timestamps, which have gaps, whereas the papers count 1, 2, 3. Nothing relies on
//!   consecutive numbers: a vector that covers a write of an actor covers all its earlier writes, because an
//!   actor has seen all its own previous writes. Because of the gaps, a sibling's dot cannot be derived from
//!   its position in the set, so each sibling stores its dot. The dot is encoded relative to the version
//!   vector, so it usually takes only two bytes for an actor's newest sibling. Timestamps also give siblings
//!   an order that all replicas agree on, and commands without a context, such as `GET`, see the newest
//!   sibling.
//! - Siblings may expire. The expiry sweeper frees the value of an expired sibling. Such a *swept* sibling
//!   keeps its dot and its expiry.
//! - A value written without a context (by `SET`) is not in the set. It is a write of the reserved actor
//!   [`NO_CONTEXT_ACTOR`], so that a context can cover it.

use crate::version::UnixMillis;

#[cfg(test)]
mod tests;
mod wire;

/// The reserved actor ID to which all writes without a context are attributed. No node uses this actor ID.
pub const NO_CONTEXT_ACTOR: u64 = 0;

/// Maximum number of actors in an encoded vector.
pub const ACTORS_MAX: usize = 1_024;

/// Maximum number of siblings in an encoded set. The commands that write siblings enforce a much lower limit.
pub const ENCODED_SIBLINGS_MAX: usize = 1_024;

/// Identifies one write. Dots are ordered by timestamp, so all replicas agree on which of two is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// A hybrid logical clock timestamp (see [`crate::Hlc`]), greater than the timestamp of every write to
    /// the key that the actor had seen.
    pub timestamp: u64,
    /// The actor that made the write.
    pub actor: u64,
}

/// For each actor, the timestamp up to which all the actor's writes have been seen. Holds pairs of actor
/// ID and timestamp, sorted by actor ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionVector(Vec<(u64, u64)>);

/// A value that no known write has replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sibling<'a> {
    /// The write that created the value.
    pub dot: Dot,
    /// The time from which the value counts as deleted.
    pub expiry: Option<UnixMillis>,
    /// The value; empty if it was swept.
    pub value: &'a [u8],
    /// Whether the value has expired and was freed ([`crate::Store::sweep`]). It is then invisible regardless
    /// of the reader's clock.
    pub is_swept: bool,
}

/// A key's version vector and its siblings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiblingSet<'a> {
    version_vector: VersionVector,
    /// Sorted by actor ID and then by timestamp. The version vector covers the dot of every sibling.
    siblings: Vec<Sibling<'a>>,
}

impl<'a> Sibling<'a> {
    /// The value created by the write `dot`.
    pub fn new(dot: Dot, expiry: Option<UnixMillis>, value: &'a [u8]) -> Sibling<'a> {
        Sibling { dot, expiry, value, is_swept: false }
    }

    /// Whether the value is visible at `now`.
    pub fn is_live(&self, now: UnixMillis) -> bool {
        !self.is_swept && self.expiry.is_none_or(|expiry| expiry > now)
    }
}

impl VersionVector {
    /// Whether the vector covers no write.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of actors.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// For each actor, the dot of the last write that has been seen, sorted by actor ID.
    pub fn iter(&self) -> impl Iterator<Item = Dot> + '_ {
        self.0.iter().map(|&(actor, timestamp)| Dot { timestamp, actor })
    }

    /// The timestamp of the last write of `actor` that has been seen; 0 if there is none.
    pub fn last_timestamp_of(&self, actor: u64) -> u64 {
        self.0
            .binary_search_by_key(&actor, |entry| entry.0)
            .ok()
            .and_then(|index| self.0.get(index))
            .map_or(0, |e| e.1)
    }

    /// Whether the vector covers `dot`, that is, whether that write has been seen.
    pub fn covers(&self, dot: Dot) -> bool {
        dot.timestamp <= self.last_timestamp_of(dot.actor)
    }

    /// Whether this vector covers every write that `other` covers.
    pub fn descends_from(&self, other: &VersionVector) -> bool {
        other.iter().all(|dot| self.covers(dot))
    }

    /// The greatest timestamp of any actor; 0 if the vector is empty.
    pub fn newest_timestamp(&self) -> u64 {
        self.0.iter().map(|entry| entry.1).max().unwrap_or(0)
    }

    /// Advances the vector to cover `dot`, and therefore all earlier writes of the same actor.
    pub fn observe(&mut self, dot: Dot) {
        if dot.timestamp == 0 {
            return;
        }
        match self.0.binary_search_by_key(&dot.actor, |entry| entry.0) {
            Ok(index) => {
                if let Some(entry) = self.0.get_mut(index) {
                    entry.1 = entry.1.max(dot.timestamp);
                }
            }
            Err(index) => self.0.insert(index, (dot.actor, dot.timestamp)),
        }
    }

    /// Advances the vector to cover every write that `other` covers.
    pub fn join(&mut self, other: &VersionVector) {
        other.iter().for_each(|dot| self.observe(dot));
    }

    /// Keeps only the actors that satisfy `keep`. The result is a valid vector that covers fewer writes. If
    /// the vector belongs to a [`SiblingSet`], see [`SiblingSet::prune_other_actors`] for when that is safe.
    pub fn retain(&mut self, mut keep: impl FnMut(u64) -> bool) {
        self.0.retain(|entry| keep(entry.0));
    }
}

impl<'a> SiblingSet<'a> {
    /// The set's version vector.
    pub fn version_vector(&self) -> &VersionVector {
        &self.version_vector
    }

    /// The siblings, sorted by actor ID and then by timestamp.
    pub fn siblings(&self) -> &[Sibling<'a>] {
        &self.siblings
    }

    fn find(&self, dot: Dot) -> Option<&Sibling<'a>> {
        let index =
            self.siblings.binary_search_by_key(&sort_key(dot), |sibling| sort_key(sibling.dot)).ok()?;
        self.siblings.get(index)
    }

    fn contains(&self, dot: Dot) -> bool {
        self.find(dot).is_some()
    }

    /// Merges two replicas' sets: a value is kept if both sets hold it, or if one set holds it and the other
    /// set's version vector does not cover its dot. Commutative, associative and idempotent. If only one of
    /// the sets has swept a sibling, the result has the sibling's value.
    pub fn join(&self, other: &SiblingSet<'a>) -> SiblingSet<'a> {
        let keep_unless_replaced = |sibling: &Sibling<'a>| match other.find(sibling.dot) {
            Some(other_copy) if sibling.is_swept => Some(*other_copy),
            Some(_) => Some(*sibling),
            None => Some(*sibling).filter(|sibling| !other.version_vector.covers(sibling.dot)),
        };
        let mut siblings: Vec<Sibling<'a>> = self.siblings.iter().filter_map(keep_unless_replaced).collect();
        let added_siblings = other.siblings.iter().filter(|sibling| !self.version_vector.covers(sibling.dot));
        siblings.extend(added_siblings);
        siblings.sort_unstable_by_key(|sibling| sort_key(sibling.dot));
        let mut version_vector = self.version_vector.clone();
        version_vector.join(&other.version_vector);
        SiblingSet { version_vector, siblings }
    }

    /// Whether this set already reflects every write in `other`, so that joining `other` into it would
    /// neither add nor remove a sibling, nor advance its vector.
    pub fn descends_from(&self, other: &SiblingSet<'_>) -> bool {
        let is_replaced_in_other =
            |sibling: &Sibling<'_>| other.version_vector.covers(sibling.dot) && !other.contains(sibling.dot);
        self.version_vector.descends_from(&other.version_vector)
            && !self.siblings.iter().any(is_replaced_in_other)
    }

    /// Drops the values that `context` covers, and joins `context` into the vector. Returns the number of
    /// values dropped.
    pub fn discard(&mut self, context: &VersionVector) -> usize {
        let count_before = self.siblings.len();
        self.siblings.retain(|sibling| !context.covers(sibling.dot));
        self.version_vector.join(context);
        count_before - self.siblings.len()
    }

    /// Advances the vector to cover `dot`, without adding a value.
    pub fn observe(&mut self, dot: Dot) {
        self.version_vector.observe(dot);
    }

    /// Drops the values that do not satisfy `keep`, as if they had been replaced.
    pub fn retain(&mut self, mut keep: impl FnMut(&Sibling<'a>) -> bool) {
        self.siblings.retain(|sibling| keep(sibling));
    }

    /// Frees the values that have expired at `now`. The swept siblings keep their dots and expiries, and the
    /// version vector is unchanged, so sweeping affects neither the causal history nor any digest. Returns
    /// the number of bytes freed, or `None` if there was no expired value to free.
    pub(crate) fn sweep(&mut self, now: UnixMillis) -> Option<usize> {
        let mut freed_bytes = None;
        let is_due = |sibling: &&mut Sibling<'a>| !sibling.is_swept && !sibling.is_live(now);
        for sibling in self.siblings.iter_mut().filter(is_due) {
            freed_bytes = Some(freed_bytes.unwrap_or(0) + sibling.value.len());
            (sibling.value, sibling.is_swept) = (&[], true);
        }
        freed_bytes
    }

    /// The earliest expiry among the unswept values, if any.
    pub(crate) fn earliest_unswept_expiry(&self) -> Option<UnixMillis> {
        self.siblings.iter().filter(|sibling| !sibling.is_swept).filter_map(|sibling| sibling.expiry).min()
    }

    /// Number of swept values.
    pub(crate) fn swept_count(&self) -> usize {
        self.siblings.iter().filter(|sibling| sibling.is_swept).count()
    }

    /// Adds `sibling`, whose dot must not be covered by the set's version vector yet.
    pub fn put(&mut self, sibling: Sibling<'a>) {
        debug_assert!(!self.version_vector.covers(sibling.dot), "a dot must identify exactly one write");
        self.version_vector.observe(sibling.dot);
        let index = self.siblings.partition_point(|other| sort_key(other.dot) < sort_key(sibling.dot));
        self.siblings.insert(index, sibling);
    }

    /// Removes from the version vector every actor, other than `actor`, that has no sibling in the set. This
    /// is safe only if the caller stores the set with a new base that none of the removed actors can have
    /// used. (The *base* is the version of the write, normally a `SET` or `DEL`, on which a set builds. Sets
    /// with different bases are never joined.) With the old base, a join with an older set could resurrect a
    /// replaced value, because the vector would no longer show that the value has been seen.
    pub fn prune_other_actors(&mut self, actor: u64) {
        let siblings = &self.siblings;
        self.version_vector.retain(|vector_actor| {
            vector_actor == actor || siblings.iter().any(|sibling| sibling.dot.actor == vector_actor)
        });
    }
}

/// The sort key of a sibling: actor, then timestamp.
fn sort_key(dot: Dot) -> (u64, u64) {
    (dot.actor, dot.timestamp)
}
