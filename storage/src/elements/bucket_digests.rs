//! Bucket digests: two replicas compare them to reconcile a large collection without transferring all of it.
//!
//! Element IDs hash into *buckets*. Each replica sums the hashes of its elements per bucket, and only the
//! elements of the buckets whose sums differ are sent. The bucket count is chosen so that all digests
//! together are about as long as the rows of one bucket. Repairing one differing element in a collection of
//! *n* elements then transfers about 60 √*n* bytes.

use super::{ElementId, hash_element, hash_id};
use crate::version::Version;

/// Maximum number of buckets. More digests would cost more bytes than they save.
pub const DIGEST_BUCKETS_MAX: usize = 1 << 14;
/// Approximate size of a row, as a multiple of the size of a digest.
const DIGESTS_PER_ROW: usize = 8;

/// One digest per bucket. The count is a power of two, so that two replicas with different counts can still
/// compare their digests: the longer list is reduced to the length of the shorter one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketDigests(pub Vec<u64>);

/// The buckets in which two replicas' digests differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketDiff {
    /// Total number of buckets.
    pub buckets: u16,
    /// Indexes of the differing buckets, ascending.
    pub differing: Vec<u16>,
}

impl BucketDigests {
    /// The buckets in which either replica may have rows that the other lacks.
    pub fn diff(&self, other: &BucketDigests) -> BucketDiff {
        let buckets = self.0.len().min(other.0.len()).clamp(1, DIGEST_BUCKETS_MAX);
        let pairs = (0..).zip(folded(&self.0, buckets).zip(folded(&other.0, buckets)));
        let differing = pairs.filter(|(_, (own, other))| own != other).map(|(bucket, _)| bucket).collect();
        BucketDiff { buckets: u16::try_from(buckets).unwrap_or(1), differing }
    }
}

impl BucketDiff {
    /// Whether `id` belongs to one of the differing buckets.
    pub(crate) fn covers(&self, id: ElementId) -> bool {
        let bucket = bucket_of(id, self.buckets.into());
        self.differing.binary_search_by_key(&bucket, |&differing| differing.into()).is_ok()
    }
}

/// Builds the bucket digests of a collection.
pub(crate) struct BucketDigestsBuilder {
    digests: Vec<u64>,
    rows: usize,
    /// The newest tombstone, which is the only one that the digests include. It lets replicas detect a
    /// difference even if no element is live. Like the key's digest, the bucket digests ignore older
    /// tombstones.
    newest_tombstone: Option<(Version, ElementId)>,
}

impl BucketDigestsBuilder {
    pub(crate) fn new() -> BucketDigestsBuilder {
        BucketDigestsBuilder { digests: vec![0; DIGEST_BUCKETS_MAX], rows: 0, newest_tombstone: None }
    }

    /// Adds the newest row of `id`.
    pub(crate) fn add_row(&mut self, id: ElementId, version: Version, is_live: bool) {
        self.rows += 1;
        if is_live {
            self.add(id, version);
        } else {
            self.newest_tombstone = self.newest_tombstone.max(Some((version, id)));
        }
    }

    pub(crate) fn finish(mut self) -> BucketDigests {
        if let Some((version, id)) = self.newest_tombstone {
            self.add(id, version);
        }
        let buckets = (self.rows * DIGESTS_PER_ROW).isqrt().next_power_of_two().min(DIGEST_BUCKETS_MAX);
        BucketDigests(folded(&self.digests, buckets).collect())
    }

    fn add(&mut self, id: ElementId, version: Version) {
        if let Some(digest) = self.digests.get_mut(bucket_of(id, DIGEST_BUCKETS_MAX)) {
            *digest = digest.wrapping_add(hash_element(id, version));
        }
    }
}

/// Reduces `digests` to `buckets` digests, by summing those whose indexes are equal modulo `buckets`.
fn folded(digests: &[u64], buckets: usize) -> impl Iterator<Item = u64> {
    (0..buckets)
        .map(move |first| digests.iter().skip(first).step_by(buckets).copied().fold(0, u64::wrapping_add))
}

fn bucket_of(id: ElementId, buckets: usize) -> usize {
    // The remainder is less than `buckets`, so it fits.
    usize::try_from(hash_id(id) % buckets.max(1) as u64).unwrap_or_default()
}
