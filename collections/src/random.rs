//! Random sampling of elements.

use std::collections::BTreeSet;

use gyre_storage::{Element, Kind};

use crate::limits::REPEATED_REPLY_BYTES_MAX;
use crate::words::{is, negatable};
use crate::{Answer, Draft, Refusal};

const OUT_OF_RANGE: Refusal = Refusal::text("ERR value is out of range");

/// Handles the arguments `[count [with_values]]`. Returns one element's name without a count, `count`
/// distinct elements if it is positive, and `-count` elements with possible repeats if it is negative.
pub(crate) fn draw(
    key: &mut Draft,
    kind: Kind,
    words: &[&[u8]],
    with_values: &str,
    value_of: fn(&Element) -> Answer,
) -> Result<Answer, Refusal> {
    let Some((count, options)) = words.split_first() else {
        key.require(kind)?;
        return Ok(key.random(kind).map_or(Answer::Nil, |element| Answer::bytes(element.name())));
    };
    let count = negatable(count)?;
    let times = count.unsigned_abs();
    let has_values = match options {
        [] => false,
        [option] if is(option, with_values) => true,
        _ => return Err(Refusal::SYNTAX),
    };
    if has_values && times > i64::MAX.unsigned_abs() / 2 {
        return Err(OUT_OF_RANGE);
    }
    key.require(kind)?;
    let bytes_of =
        |element: &Element| element.name().len() + if has_values { element.value().len() } else { 0 };
    let chosen = match usize::try_from(count) {
        Ok(count) => different(key, kind, count),
        Err(_) => repeated(key, kind, times, bytes_of)?,
    };
    let names = chosen.iter().map(|element| Answer::bytes(element.name()));
    Ok(if has_values {
        Answer::Pairs(names.zip(chosen.iter().map(value_of)).flat_map(<[Answer; 2]>::from).collect())
    } else {
        Answer::Array(names.collect())
    })
}

/// Samples `count` elements without replacement, or returns all if there are no more than that.
pub(crate) fn different(key: &mut Draft, kind: Kind, count: usize) -> Vec<Element> {
    let length = key.len(kind);
    if count >= length {
        return key.iter(kind, 0).cloned().collect();
    }
    if count == 1 {
        return key.random(kind).into_iter().collect();
    }
    // Floyd's sampling algorithm (Bentley, Programming Pearls 1987).
    let mut ranks = BTreeSet::new();
    for last in length - count..length {
        let rank = key.random_below(last + 1);
        if !ranks.insert(rank) {
            ranks.insert(last);
        }
    }
    ranks.into_iter().filter_map(|rank| key.iter(kind, rank).next().cloned()).collect()
}

/// Samples `draws` elements with replacement. Returns none if the collection is empty.
fn repeated(
    key: &mut Draft,
    kind: Kind,
    times: u64,
    bytes_of: impl Fn(&Element) -> usize,
) -> Result<Vec<Element>, Refusal> {
    if key.len(kind) == 0 {
        return Ok(Vec::new());
    }
    let least = times.saturating_mul(size_of::<Element>() as u64);
    let mut room = (REPEATED_REPLY_BYTES_MAX as u64).checked_sub(least).ok_or(OUT_OF_RANGE)?;
    let mut chosen = Vec::new();
    for element in (0..times).map_while(|_| key.random(kind)) {
        room = room.checked_sub(bytes_of(&element) as u64).ok_or(OUT_OF_RANGE)?;
        chosen.push(element);
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{draft, run};

    fn set(random: u32, length: u32) -> Draft {
        let mut set = draft(random);
        for member in 0..length {
            set.put(Kind::Set, &member.to_be_bytes(), b"");
        }
        set
    }

    fn names(elements: &[Element]) -> BTreeSet<&[u8]> {
        elements.iter().map(Element::name).collect()
    }

    proptest! {
        #[test]
        fn different_elements_are_different(random: u32, length in 0u32..40, count in 0usize..60) {
            let mut set = set(random, length);
            let chosen = different(&mut set, Kind::Set, count);
            prop_assert_eq!(chosen.len(), count.min(length as usize));
            prop_assert_eq!(names(&chosen).len(), chosen.len());
            let times = if length == 0 { 0 } else { count };
            prop_assert_eq!(repeated(&mut set, Kind::Set, count as u64, |_| 0).unwrap().len(), times);
        }

        #[test]
        fn what_is_popped_is_gone_and_all_else_stays(random: u32, count in 0usize..60) {
            let mut set = set(random, 40);
            let Ok(Answer::Set(popped)) = run(&mut set, &format!("spop {count}")) else { panic!() };
            prop_assert_eq!(popped.len() + set.len(Kind::Set), 40);
            for member in popped {
                let Answer::Bytes(name) = member else { panic!() };
                prop_assert!(set.get(Kind::Set, &name).is_none());
            }
        }
    }

    #[test]
    fn each_element_is_as_likely() {
        let mut set = set(1, 10);
        let mut times = [0; 10];
        for _ in 0..10_000 {
            for element in different(&mut set, Kind::Set, 3) {
                times[element.name()[3] as usize] += 1;
            }
        }
        assert!(times.iter().all(|times| (2_800..3_200).contains(times)), "{times:?}");
    }

    #[test]
    fn no_answer_fills_the_memory() {
        let mut set = set(1, 1);
        assert_eq!(run(&mut set, "srandmember -9223372036854775807"), Err(OUT_OF_RANGE));
        let mut hash = draft(1);
        hash.put(Kind::Hash, b"field", &vec![0; 1 << 20]);
        assert_eq!(run(&mut hash, "hrandfield -1000 withvalues"), Err(OUT_OF_RANGE));
        assert!(run(&mut hash, "hrandfield -1000").is_ok());
    }
}
