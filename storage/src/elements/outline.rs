//! What two nodes compare of a large collection which they hold differently, so that they send each other little of it.
//!
//! Places fall into *buckets* by their hashes. Each side adds up what it has in each bucket, and buckets that differ are sent. With as many
//! buckets as make the sums as long as the rows of one, a difference among *n* elements costs some 60 √*n* bytes.

use super::{Place, hash_of, spot_of};
use crate::version::Version;

/// Sums of an outline at most: more would make it longer than what it saves.
pub const OUTLINE_MAX: usize = 1 << 14;
/// A row takes so many times the bytes of a sum, about.
const ROW_SUMS: usize = 8;

/// A sum for each bucket. Their number is a power of two, so that a finer outline can be folded into a coarser one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outline(pub Vec<u64>);

/// In which buckets two outlines differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unlike {
    /// How many there are.
    pub buckets: u16,
    /// Those that differ, ascending.
    pub differing: Vec<u16>,
}

impl Outline {
    /// Where either side may have rows that the other lacks.
    pub fn unlike(&self, other: &Outline) -> Unlike {
        let buckets = self.0.len().min(other.0.len()).clamp(1, OUTLINE_MAX);
        let pairs = (0..).zip(folded(&self.0, buckets).zip(folded(&other.0, buckets)));
        let differing = pairs.filter(|(_, (own, other))| own != other).map(|(bucket, _)| bucket).collect();
        Unlike { buckets: u16::try_from(buckets).unwrap_or(1), differing }
    }
}

impl Unlike {
    pub(crate) fn covers(&self, place: Place) -> bool {
        let bucket = bucket_of(place, self.buckets.into());
        self.differing.binary_search_by_key(&bucket, |&differing| differing.into()).is_ok()
    }
}

/// An outline in the making.
pub(crate) struct Outlining {
    sums: Vec<u64>,
    rows: usize,
    /// Deletions are left out, as in digests, but for the newest: where nothing lives that is all that is compared.
    deleted: Option<(Version, Place)>,
}

impl Outlining {
    pub(crate) fn new() -> Outlining {
        Outlining { sums: vec![0; OUTLINE_MAX], rows: 0, deleted: None }
    }

    /// Takes in the newest row of `place`.
    pub(crate) fn take(&mut self, place: Place, version: Version, is_living: bool) {
        self.rows += 1;
        if is_living {
            self.add(place, version);
        } else {
            self.deleted = self.deleted.max(Some((version, place)));
        }
    }

    pub(crate) fn finish(mut self) -> Outline {
        if let Some((version, place)) = self.deleted {
            self.add(place, version);
        }
        let buckets = (self.rows * ROW_SUMS).isqrt().next_power_of_two().min(OUTLINE_MAX);
        Outline(folded(&self.sums, buckets).collect())
    }

    fn add(&mut self, place: Place, version: Version) {
        if let Some(sum) = self.sums.get_mut(bucket_of(place, OUTLINE_MAX)) {
            *sum = sum.wrapping_add(hash_of(place, version));
        }
    }
}

/// The same `sums` of fewer buckets.
fn folded(sums: &[u64], buckets: usize) -> impl Iterator<Item = u64> {
    (0..buckets)
        .map(move |first| sums.iter().skip(first).step_by(buckets).copied().fold(0, u64::wrapping_add))
}

fn bucket_of(place: Place, buckets: usize) -> usize {
    // Bounded by `buckets`.
    usize::try_from(spot_of(place) % buckets.max(1) as u64).unwrap_or_default()
}
