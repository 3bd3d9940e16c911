//! Random sampling of elements.

use std::collections::BTreeSet;

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementKind, ElementScan};

use crate::KeyView;
use crate::args::{is_keyword, parse_negatable_i64};
use crate::error::{CommandError, CommandResult};
use crate::limits::REPEATED_REPLY_BYTES_MAX;
use crate::range_reply::{QueryReply, RangeFormat, RangeReply};

/// The largest sample whose indexes are kept in memory.
const INDEXES_MAX: usize = 1 << 18;
const OUT_OF_RANGE: CommandError = CommandError::text("ERR value is out of range");

/// Implements `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`, whose arguments after the key are
/// `[count [values_option]]`. `values_option` is the keyword that adds each element's value to the reply,
/// such as `WITHSCORES`, and `value_of` produces that value for an element.
///
/// Without `count`, the reply is the name of one element. With a positive `count`, it lists up to `count`
/// distinct elements. With a negative `count`, it lists `-count` elements, which may repeat.
pub(crate) fn sample_reply(
    key: &mut KeyView,
    kind: ElementKind,
    args: &[&[u8]],
    values_option: &str,
    value_of: fn(&Element) -> Reply,
) -> CommandResult {
    let Some((count, options)) = args.split_first() else {
        key.check_kind(kind)?;
        return key.compute_reply(|key| {
            let element = key.random_element(kind).and_then(|element| replace_if_expired(key, element));
            Ok(QueryReply::Whole(element.map_or(Reply::Null, |element| Reply::bulk(element.name()))))
        });
    };
    let count = parse_negatable_i64(count)?;
    let sample_size = count.unsigned_abs();
    let includes_values = match options {
        [] => false,
        [option] if is_keyword(option, values_option) => true,
        _ => return Err(CommandError::SYNTAX),
    };
    if includes_values && sample_size > i64::MAX.unsigned_abs() / 2 {
        return Err(OUT_OF_RANGE);
    }
    key.check_kind(kind)?;
    let bytes_of =
        |element: &Element| element.name().len() + if includes_values { element.value().len() } else { 0 };
    let format = if includes_values {
        RangeFormat::Pairs(value_of)
    } else {
        RangeFormat::Array(|element| Reply::bulk(element.name()))
    };
    key.compute_reply(|key| {
        let sample = match usize::try_from(count) {
            Ok(count) => match sample_distinct(key, kind, count) {
                sample
                    if key.has_expiring_fields()
                        && sample.clone().any(|field| field.is_expired(key.now())) =>
                {
                    let fields = key.scan_visible(kind);
                    select(key, fields, count)
                }
                sample => sample,
            },
            Err(_) => sample_with_replacement(key, kind, sample_size, bytes_of)?,
        };
        Ok(QueryReply::of(RangeReply::new(sample, format), key.is_paged()))
    })
}

/// Samples `count` elements without replacement, or returns all elements if the collection has no more than
/// `count` of them.
pub(crate) fn sample_distinct(key: &mut KeyView, kind: ElementKind, count: usize) -> ElementScan {
    let (length, space) = (key.len(kind), key.spill_space());
    if count >= length {
        return if kind == ElementKind::Hash { key.scan_visible(kind) } else { key.scan_all(kind) };
    }
    if count == 1 {
        return ElementScan::spool(&space, key.random_element(kind));
    }
    if count > INDEXES_MAX.min(length / 2) {
        // Selection sampling (Knuth, The Art of Computer Programming, volume 2, algorithm 3.4.2 S).
        return select(key, key.scan_all(kind), count);
    }
    // Floyd's sampling algorithm (Bentley, Programming Pearls 1987).
    let mut indexes = BTreeSet::new();
    for max_index in length - count..length {
        let index = key.random_below(max_index + 1);
        if !indexes.insert(index) {
            indexes.insert(max_index);
        }
    }
    ElementScan::spool(&space, indexes.into_iter().flat_map(|index| key.scan(kind, index..index + 1)))
}

/// Samples `sample_size` elements with replacement. Returns no elements if the collection is empty. Fails if
/// the sample would need more than [`REPEATED_REPLY_BYTES_MAX`] bytes of memory. `bytes_of` returns the size
/// of the data that an element adds to the reply.
fn sample_with_replacement(
    key: &mut KeyView,
    kind: ElementKind,
    sample_size: u64,
    bytes_of: impl Fn(&Element) -> usize,
) -> Result<ElementScan, CommandError> {
    let Some(mut last_unexpired) = key.scan_all(kind).find(|element| !element.is_expired(key.now())) else {
        return Ok(Vec::new().into());
    };
    let overhead_bytes = sample_size.saturating_mul(size_of::<Element>() as u64);
    let mut remaining_bytes =
        (REPEATED_REPLY_BYTES_MAX as u64).checked_sub(overhead_bytes).ok_or(OUT_OF_RANGE)?;
    let space = key.spill_space();
    let sample = (0..sample_size).map_while(|_| {
        let index = key.random_below(key.len(kind));
        let drawn = key.scan(kind, index..index + 1).next()?;
        if !drawn.is_expired(key.now()) {
            last_unexpired = drawn;
        }
        let element = last_unexpired.clone();
        remaining_bytes = remaining_bytes.checked_sub(bytes_of(&element) as u64)?;
        Some(element)
    });
    Some(ElementScan::spool(&space, sample))
        .filter(|sample| sample.len() as u64 == sample_size)
        .ok_or(OUT_OF_RANGE)
}

/// Chooses `missing` of `elements` in one pass, by selection sampling (Knuth, algorithm S).
fn select(key: &mut KeyView, elements: ElementScan, mut missing: usize) -> ElementScan {
    let space = key.spill_space();
    let sample = (1..=elements.len()).rev().zip(elements).filter_map(|(remaining, element)| {
        (key.random_below(remaining) < missing).then(|| {
            missing -= 1;
            element
        })
    });
    ElementScan::spool(&space, sample)
}

/// `element`, or the next unexpired field if it has expired. Such fields are deleted promptly, so the bias is brief.
fn replace_if_expired(key: &KeyView, element: Element) -> Option<Element> {
    if !element.is_expired(key.now()) {
        return Some(element);
    }
    let (kind, index) = (element.id.kind, key.index_of(element.id));
    key.scan(kind, index..usize::MAX)
        .chain(key.scan(kind, 0..index))
        .find(|field| !field.is_expired(key.now()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{empty_key_view, run};

    /// A view that holds a set of `length` members, and generates its random numbers from `seed`.
    fn set(seed: u32, length: u32) -> KeyView {
        let mut set = empty_key_view(seed);
        for member in 0..length {
            set.put(ElementKind::Set, &member.to_be_bytes(), b"");
        }
        set
    }

    fn names(elements: &[Element]) -> BTreeSet<&[u8]> {
        elements.iter().map(Element::name).collect()
    }

    proptest! {
        #[test]
        fn samples_have_the_expected_size_and_sample_distinct_returns_no_duplicates(
            seed: u32, length in 0u32..40, count in 0usize..60
        ) {
            let mut set = set(seed, length);
            let sample = Vec::from_iter(sample_distinct(&mut set, ElementKind::Set, count));
            prop_assert_eq!(sample.len(), count.min(length as usize));
            prop_assert_eq!(names(&sample).len(), sample.len());
            let sample_size = if length == 0 { 0 } else { count };
            prop_assert_eq!(sample_with_replacement(&mut set, ElementKind::Set, count as u64, |_| 0).unwrap().len(), sample_size);
        }

        #[test]
        fn spop_removes_exactly_the_members_it_returns(seed: u32, count in 0usize..60) {
            let mut set = set(seed, 40);
            let Ok(Reply::Set(popped)) = run(&mut set, &format!("spop {count}")) else { panic!() };
            prop_assert_eq!(popped.len() + set.len(ElementKind::Set), 40);
            for member in popped {
                let Reply::Bulk(name) = member else { panic!() };
                prop_assert!(set.get(ElementKind::Set, &name).is_none());
            }
        }
    }

    #[test]
    fn sampling_is_uniform() {
        let mut set = set(1, 10);
        for size in [3, 7] {
            let mut counts = [0usize; 10];
            for _ in 0..10_000 {
                for element in sample_distinct(&mut set, ElementKind::Set, size) {
                    counts[element.name()[3] as usize] += 1;
                }
            }
            assert!(counts.iter().all(|count| count.abs_diff(size * 1_000) < 200), "{counts:?}");
        }
    }

    #[test]
    fn oversized_samples_are_rejected() {
        let mut set = set(1, 1);
        assert_eq!(run(&mut set, "srandmember -9223372036854775807"), Err(OUT_OF_RANGE));
        let mut hash = empty_key_view(1);
        hash.put(ElementKind::Hash, b"field", &vec![0; 1 << 20]);
        assert_eq!(run(&mut hash, "hrandfield -1000 withvalues"), Err(OUT_OF_RANGE));
        assert!(run(&mut hash, "hrandfield -1000").is_ok());
    }
}
