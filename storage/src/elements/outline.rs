//! Bucket digests: two replicas compare them to reconcile a large collection without transferring all of it.
//!
//! Element IDs hash into *buckets*. Each replica sums the hashes of its elements per bucket, and only the
//! buckets that differ are sent. The bucket count is chosen so that all digests together are about as long as
//! the rows of one bucket. One difference among *n* elements then costs about 60 √*n* bytes.

use super::{Place, hash_of, spot_of};
use crate::version::Version;

/// Maximum number of buckets. More digests would cost more bytes than they save.
pub const OUTLINE_MAX: usize = 1 << 14;
/// Approximate size of a row, as a multiple of the size of a digest.
const ROW_SUMS: usize = 8;

/// One digest per bucket. The count is a power of two, so that more buckets can be folded into fewer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outline(pub Vec<u64>);

/// The buckets in which two replicas' digests differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unlike {
    /// Total number of buckets.
    pub buckets: u16,
    /// Indexes of the differing buckets, ascending.
    pub differing: Vec<u16>,
}

impl Outline {
    /// The buckets in which either replica may have rows that the other lacks.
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

/// Builds the bucket digests of a collection.
pub(crate) struct Outlining {
    sums: Vec<u64>,
    rows: usize,
    /// The newest tombstone. As in the key's digest, others are ignored; if no element is live, only this one
    /// is compared.
    deleted: Option<(Version, Place)>,
}

impl Outlining {
    pub(crate) fn new() -> Outlining {
        Outlining { sums: vec![0; OUTLINE_MAX], rows: 0, deleted: None }
    }

    /// Adds the newest row of `id`.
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

/// Folds `digests` into fewer buckets.
fn folded(sums: &[u64], buckets: usize) -> impl Iterator<Item = u64> {
    (0..buckets)
        .map(move |first| sums.iter().skip(first).step_by(buckets).copied().fold(0, u64::wrapping_add))
}

fn bucket_of(place: Place, buckets: usize) -> usize {
    // Bounded by `buckets`.
    usize::try_from(spot_of(place) % buckets.max(1) as u64).unwrap_or_default()
}
