//! Bucket digests: two replicas compare them to reconcile a large collection without transferring all of it.
//!
//! Element IDs hash into *buckets*. A bucket's digest is the sum of the hashes of its elements. The replicas
//! exchange only the elements of the buckets whose digests differ. The number of buckets is chosen so that
//! all digests together take about as many bytes as the rows of one bucket. Repairing one differing element
//! in a collection of *n* bytes then transfers about 8 √*n* bytes.

use super::{ElementId, hash_element, hash_id};
use crate::version::Version;

/// Maximum number of buckets. With more buckets, sending the additional digests would take more bytes than
/// the smaller buckets would save.
pub const DIGEST_BUCKETS_MAX: usize = 1 << 14;
/// Approximate size of a row in a message, without its content.
const ROW_OVERHEAD_BYTES: usize = 48;

/// One digest per bucket. The number of buckets is a power of two, so that two replicas can compare their
/// digests even if they use different numbers of buckets. The longer list is then reduced to the length of
/// the shorter one by adding up digests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketDigests(pub Vec<u64>);

/// The buckets in which two replicas' digests differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketDiff {
    /// Total number of buckets.
    pub bucket_count: u16,
    /// Indexes of the differing buckets, ascending.
    pub differing_indexes: Vec<u16>,
}

impl BucketDigests {
    /// The buckets in which either replica may have rows that the other lacks.
    pub fn diff(&self, other: &BucketDigests) -> BucketDiff {
        let bucket_count = self.0.len().min(other.0.len()).clamp(1, DIGEST_BUCKETS_MAX);
        let pairs = (0..).zip(fold_digests(&self.0, bucket_count).zip(fold_digests(&other.0, bucket_count)));
        let differing_indexes =
            pairs.filter(|(_, (own_digest, other))| own_digest != other).map(|(bucket, _)| bucket).collect();
        BucketDiff { bucket_count: u16::try_from(bucket_count).unwrap_or(1), differing_indexes }
    }
}

impl BucketDiff {
    /// Selects all elements.
    pub fn all() -> BucketDiff {
        BucketDiff { bucket_count: 1, differing_indexes: vec![0] }
    }

    /// Whether `id` belongs to one of the differing buckets.
    pub(crate) fn covers(&self, id: ElementId) -> bool {
        let bucket = bucket_of(id, self.bucket_count.into());
        self.differing_indexes.binary_search_by_key(&bucket, |&index| index.into()).is_ok()
    }
}

/// Builds the bucket digests of a collection.
pub(crate) struct BucketDigestsBuilder {
    digests: Vec<u64>,
    /// Approximate size of all rows.
    bytes: usize,
    /// The newest of all element tombstones in the collection. The digests include this tombstone so that
    /// replicas can detect a difference even if all elements have been deleted. Like the digest of the whole
    /// key, the bucket digests ignore all older tombstones.
    newest_tombstone: Option<(Version, ElementId)>,
}

impl BucketDigestsBuilder {
    pub(crate) fn new() -> BucketDigestsBuilder {
        BucketDigestsBuilder { digests: vec![0; DIGEST_BUCKETS_MAX], bytes: 0, newest_tombstone: None }
    }

    /// Adds the newest row of the element `id`. `content` is `None` if that row is a tombstone.
    pub(crate) fn add_row(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) {
        self.bytes += ROW_OVERHEAD_BYTES + content.map_or(0, <[u8]>::len);
        if content.is_some() {
            self.add_to_bucket(id, version);
        } else {
            self.newest_tombstone = self.newest_tombstone.max(Some((version, id)));
        }
    }

    pub(crate) fn finish(mut self) -> BucketDigests {
        if let Some((version, id)) = self.newest_tombstone {
            self.add_to_bucket(id, version);
        }
        let bucket_count =
            (self.bytes / size_of::<u64>()).isqrt().next_power_of_two().min(DIGEST_BUCKETS_MAX);
        BucketDigests(fold_digests(&self.digests, bucket_count).collect())
    }

    fn add_to_bucket(&mut self, id: ElementId, version: Version) {
        if let Some(digest) = self.digests.get_mut(bucket_of(id, DIGEST_BUCKETS_MAX)) {
            *digest = digest.wrapping_add(hash_element(id, version));
        }
    }
}

/// Reduces `digests` to `bucket_count` digests, by summing those whose indexes are equal modulo
/// `bucket_count`.
fn fold_digests(digests: &[u64], bucket_count: usize) -> impl Iterator<Item = u64> {
    (0..bucket_count).map(move |bucket| {
        digests.iter().skip(bucket).step_by(bucket_count).copied().fold(0, u64::wrapping_add)
    })
}

fn bucket_of(id: ElementId, bucket_count: usize) -> usize {
    // The remainder is less than `bucket_count`, so it fits in a `usize`.
    usize::try_from(hash_id(id) % bucket_count.max(1) as u64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elements::ElementKind;

    #[test]
    fn a_few_hundred_removals_from_a_collection_of_large_values_select_a_small_part_of_it() {
        const LEN: u32 = 30_000;
        let id = |number: u32| ElementId::from_name(ElementKind::Hash, &number.to_be_bytes());
        let digests = |removed_count| {
            let mut builder = BucketDigestsBuilder::new();
            for number in 0..LEN {
                builder.add_row(id(number), Version::ZERO, (number >= removed_count).then_some(&[0; 3_000]));
            }
            builder.finish()
        };
        let diff = digests(0).diff(&digests(600));
        let selected_count = (0..LEN).filter(|number| diff.covers(id(*number))).count();
        assert!((600..6_000).contains(&selected_count), "{selected_count} of {LEN} elements");
    }
}
