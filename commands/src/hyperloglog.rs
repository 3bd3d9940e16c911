//! `PFADD`, `PFCOUNT` and `PFMERGE`: cardinality estimation with a HyperLogLog, which takes up to 12 kB.
//! [`gyre_storage::hyperloglog`] defines the format.
//!
//! In this module, *register* has the meaning that it has in the HyperLogLog literature: one of the small
//! counters of which a HyperLogLog consists. It does not mean the cell that holds a key's string value, as it
//! does elsewhere in Gyre. *Sketch* is another word for a HyperLogLog.

use gyre_protocol::{ArgsIter, OwnedArgs, Reply};
use gyre_storage::hyperloglog::{HyperLogLog, HyperLogLogError, INDEX_BITS};
use gyre_storage::{Record, UnixMillis};

use crate::collection::CollectionCommand;
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::key_view::KeyView;
use crate::keyspace::DynKeyspace;
use crate::records::Records;
use crate::spec::key_spec::{key, keys};
use crate::spec::{CommandSpec, Group, Handler, Lookups, Traits};
use crate::value::{string_to_parse, write};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Hyperloglog.command("pfadd", -2, Handler::Collection(pfadd))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).events('$', |log| log.updated("pfadd"))
        .arguments("key [element...]").since("2.8.9")
        .complexity("O(M) for M elements given; a change rewrites a sketch of up to 12 KiB")
        .summary("Record elements in a HyperLogLog sketch, which estimates the number of distinct elements; concurrent additions on different nodes are merged"),
    Group::Hyperloglog.command("pfcount", -2, Handler::Keys(|cx, args| Box::pin(pfcount(cx, args))))
        .flags("readonly").key_specs(&[keys(1, -1, 1, "RW access")])
        .with(Traits::KEY_MISS_ON_WRITE)
        .lookups(Lookups::until_rejected(is_sketch))
        .arguments("key...").since("2.8.9")
        .complexity("O(K) for K keys; each call reads all 12 KiB of every sketch")
        .summary("Estimate how many distinct elements were recorded in one or more sketches"),
    Group::Hyperloglog.command("pfmerge", -2, Handler::Keys(|cx, args| Box::pin(pfmerge(cx, args))))
        .flags("write denyoom").key_specs(&[key("RW access insert"), keys(2, -1, 1, "RO access")])
        .events('$', |log| log.touched("pfadd"))
        .with(Traits::KEY_MISS_ON_WRITE)
        .lookups(Lookups::until_rejected(is_sketch))
        .arguments("destkey:key [sourcekey:key...]").since("2.8.9")
        .complexity("O(K) for K keys; each call reads all 12 KiB of every sketch")
        .summary("Merge source sketches into the destination sketch, which then estimates the size of their union"),
];

/// The number of bits of an element's hash that are not used for the register index. These bits determine the
/// element's *rank* (see [`register_and_rank`]). A register holds the highest rank of its elements, which is
/// at most `RANK_BITS + 1`.
const RANK_BITS: u32 = 64 - INDEX_BITS;

pub(crate) const MERGE: CollectionCommand =
    CollectionCommand::internal("gyre.pfmerge", merge_sketches).adding_data();

impl From<HyperLogLogError> for CommandError {
    fn from(error: HyperLogLogError) -> CommandError {
        CommandError::Text(error.to_string().into())
    }
}

/// `PFADD key [element …]`: 1 if the HyperLogLog was changed or created.
fn pfadd(key: &mut KeyView, elements: &[&[u8]]) -> CommandResult {
    let is_changed = key.add_to_sketch(|sketch| {
        elements
            .iter()
            .map(|element| register_and_rank(element))
            .fold(false, |is_changed, (index, rank)| sketch.raise_register(index, rank) || is_changed)
    })?;
    Ok(Reply::Integer(is_changed.into()))
}

/// The internal command `gyre.pfmerge`, which merges `encoded_sketches` into the key. `PFMERGE` runs it on
/// the destination key, and passes the union of the source keys.
fn merge_sketches(key: &mut KeyView, encoded_sketches: &[&[u8]]) -> CommandResult {
    let source_union = union(encoded_sketches)?;
    key.add_to_sketch(|sketch| {
        sketch.merge(&source_union);
        // As in Redis, the key counts as written even if no register has changed.
        true
    })?;
    Ok(Reply::Ok)
}

/// `PFCOUNT`: the estimated cardinality of the union of the HyperLogLogs in `encoded_sketches`.
pub fn count(encoded_sketches: &[&[u8]]) -> Result<u64, CommandError> {
    Ok(estimate(&union(encoded_sketches)?))
}

fn union(encoded_sketches: &[&[u8]]) -> Result<HyperLogLog, CommandError> {
    let mut union = HyperLogLog::default();
    for encoded_sketch in encoded_sketches {
        union.merge(&HyperLogLog::parse(encoded_sketch)?);
    }
    Ok(union)
}

/// An element's register index and rank. The low bits of the element's hash are the index, and the rank is
/// the position of the lowest 1 bit among the remaining bits, counting from 1.
fn register_and_rank(element: &[u8]) -> (usize, u8) {
    let hash = murmur(element, 0xadc8_3b19);
    let index = usize::try_from(hash & ((1 << INDEX_BITS) - 1)).unwrap_or_default();
    // The extra 1 bit limits the rank if all remaining bits are zero.
    let rank = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() + 1;
    (index, u8::try_from(rank).unwrap_or_default())
}

/// `MurmurHash64A`.
pub(crate) fn murmur(bytes: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    let (words, tail_bytes) = bytes.as_chunks::<8>();
    for word in words {
        let word = u64::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = (hash ^ (word ^ word >> 47).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    }
    if !tail_bytes.is_empty() {
        let tail_word = tail_bytes.iter().rev().fold(0, |tail_word, byte| tail_word << 8 | u64::from(*byte));
        hash = (hash ^ tail_word).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> 47).wrapping_mul(FACTOR);
    hash ^ hash >> 47
}

/// Estimates the cardinality by the method of Ertl 2017, "New cardinality estimation algorithms for
/// HyperLogLog sketches", algorithm 6.
fn estimate(sketch: &HyperLogLog) -> u64 {
    let mut rank_histogram = [0u32; 64];
    for rank in sketch.registers() {
        if let Some(registers_with_rank) = rank_histogram.get_mut(usize::from(rank)) {
            *registers_with_rank += 1;
        }
    }
    let register_count = f64::from(1 << INDEX_BITS);
    let registers_with_rank = |rank: u32| rank_histogram.get(rank as usize).copied().map_or(0.0, f64::from);
    let mut sum =
        register_count * tau((register_count - registers_with_rank(RANK_BITS + 1)) / register_count);
    for rank in (1..=RANK_BITS).rev() {
        sum = (sum + registers_with_rank(rank)) * 0.5;
    }
    sum += register_count * sigma(registers_with_rank(0) / register_count);
    let estimate = (0.5 / std::f64::consts::LN_2 * register_count * register_count / sum).round();
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the estimate is a non-negative integer"
    )]
    return estimate as u64;
}

/// Ertl's sigma function: the correction for registers that are zero.
fn sigma(fraction: f64) -> f64 {
    if fraction == 1.0 {
        return f64::INFINITY;
    }
    let (mut power, mut factor, mut sum) = (fraction, 1.0, fraction);
    loop {
        power *= power;
        let previous_sum = sum;
        sum += power * factor;
        factor += factor;
        if sum == previous_sum {
            return sum;
        }
    }
}

/// Ertl's tau function: the correction for registers that hold the highest possible rank.
fn tau(fraction: f64) -> f64 {
    if fraction == 0.0 || fraction == 1.0 {
        return 0.0;
    }
    let (mut root, mut factor, mut sum) = (fraction, 1.0, 1.0 - fraction);
    loop {
        root = root.sqrt();
        let previous_sum = sum;
        factor *= 0.5;
        sum -= (1.0 - root).powi(2) * factor;
        if sum == previous_sum {
            return sum / 3.0;
        }
    }
}

/// `PFCOUNT key …`.
async fn pfcount(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let count = count(&[&read_union(cx, args.from(1)).await?])?;
    Ok(Reply::Integer(i64::try_from(count).unwrap_or(i64::MAX)))
}

/// `PFMERGE destination [source …]`.
async fn pfmerge(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    write(cx, args.get(1), MERGE.name.as_bytes(), &[&read_union(cx, args.from(2)).await?]).await
}

fn is_sketch(record: &Record, now: UnixMillis) -> bool {
    matches!(string_to_parse(record, now), Ok(Some(string)) if HyperLogLog::parse(&string).is_ok())
}

/// The union of the HyperLogLogs at `keys`, encoded as a string in Redis's HyperLogLog format.
async fn read_union(cx: &dyn DynKeyspace, keys: ArgsIter<'_>) -> Result<Vec<u8>, CommandError> {
    let (footprint, mut union) = (Footprint::default(), None::<HyperLogLog>);
    for (record, _) in Records::read(cx, keys, &footprint).await?.into_records_with_counts() {
        let Some(string) = string_to_parse(&record, cx.now())? else { continue };
        let sketch = HyperLogLog::parse(&string).map_err(CommandError::from)?;
        match &mut union {
            Some(union) => drop(union.merge(&sketch)),
            None => union = Some(sketch),
        }
    }
    Ok(union.unwrap_or_default().into_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The encoded HyperLogLog of the strings `element N`, for each N in `numbers`.
    fn encode_range(numbers: std::ops::Range<u32>) -> Vec<u8> {
        let mut sketch = HyperLogLog::default();
        for number in numbers {
            let (index, rank) = register_and_rank(format!("element {number}").as_bytes());
            sketch.raise_register(index, rank);
        }
        sketch.into_bytes()
    }

    #[test]
    fn estimates_match_redis() {
        for (element_count, expected) in
            [(0, 0), (1, 1), (10, 10), (1_000, 1_003), (20_000, 19_988), (300_000, 301_212)]
        {
            assert_eq!(count(&[&encode_range(1..element_count + 1)]), Ok(expected), "{element_count}");
        }
        assert_eq!(count(&[]), Ok(0));
    }

    #[test]
    fn the_union_of_two_hyperloglogs_equals_one_hyperloglog_of_all_their_elements() {
        let (one, other, all) = (encode_range(1..700), encode_range(500..2_000), encode_range(1..2_000));
        assert_eq!(count(&[&one, &other]), count(&[&all]));
        assert_eq!(union(&[&one, &other]).map(HyperLogLog::into_bytes), Ok(all));
    }

    #[test]
    fn a_hyperloglog_in_the_sparse_encoding_of_redis_is_decoded() {
        // The string that Redis stores for `PFADD key a b c`.
        let sparse = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x60\xf3\x80\x50\xb1\x84\x4b\xfb\x80\x42\x5a";
        assert_eq!(count(&[sparse]), Ok(3));
        let mut sketch = HyperLogLog::parse(sparse).unwrap();
        assert!(
            [b"a", b"c"]
                .iter()
                .map(|element| register_and_rank(*element))
                .all(|(index, rank)| !sketch.raise_register(index, rank))
        );
        assert_eq!(count(&[&sparse[..20]]), Err(HyperLogLogError::Corrupt.into()));
        assert_eq!(count(&[b"HYLL"]), Err(HyperLogLogError::WrongType.into()));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_cause_a_panic(body: Vec<u8>, encoding in 0u8..3) {
            let _ = count(&[&body]);
            let _ = count(&[&[b"HYLL", &[encoding; 12][..], &body].concat()]);
            let mut dense = encode_range(0..0);
            dense.iter_mut().skip(16).zip(body.iter().cycle()).for_each(|(to, byte)| *to = *byte);
            assert!(count(&[&dense]).is_ok());
        }
    }
}
