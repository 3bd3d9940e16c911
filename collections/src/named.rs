//! Commands that access only the elements named in their arguments, and so can run without loading all of a
//! large collection.

use gyre_storage::{Kind, Place};

/// Which of a command's arguments are element names.
#[derive(Clone, Copy, Debug)]
enum Names {
    /// The argument at this index.
    One(usize),
    /// All arguments.
    All,
    /// After the options, the last argument of each group of this size.
    LastOf(usize),
    /// The first argument of each pair.
    FirstOfTwo,
}

const NAMED: &[(&str, Kind, Names)] = &[
    ("hget", Kind::Hash, Names::One(0)),
    ("hexists", Kind::Hash, Names::One(0)),
    ("hstrlen", Kind::Hash, Names::One(0)),
    ("hsetnx", Kind::Hash, Names::One(0)),
    ("hincrby", Kind::Hash, Names::One(0)),
    ("hincrbyfloat", Kind::Hash, Names::One(0)),
    ("hmget", Kind::Hash, Names::All),
    ("hdel", Kind::Hash, Names::All),
    ("hset", Kind::Hash, Names::FirstOfTwo),
    ("hmset", Kind::Hash, Names::FirstOfTwo),
    ("sismember", Kind::Set, Names::One(0)),
    ("smismember", Kind::Set, Names::All),
    ("sadd", Kind::Set, Names::All),
    ("srem", Kind::Set, Names::All),
    ("zscore", Kind::SortedSet, Names::One(0)),
    ("zmscore", Kind::SortedSet, Names::All),
    ("zadd", Kind::SortedSet, Names::LastOf(2)),
    ("zincrby", Kind::SortedSet, Names::LastOf(2)),
    ("zrem", Kind::SortedSet, Names::All),
    ("geoadd", Kind::SortedSet, Names::LastOf(3)),
    ("geopos", Kind::SortedSet, Names::All),
    ("geohash", Kind::SortedSet, Names::All),
    ("geodist", Kind::SortedSet, Names::All),
];

/// Options of `ZADD` and `GEOADD`.
const OPTIONS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];

/// The element IDs that the command `name` accesses with the arguments `args`, or a superset of them. `None`
/// if the command may access unnamed elements.
pub fn places(name: &[u8], words: &[&[u8]]) -> Option<Vec<Place>> {
    let is = |word: &[u8], name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let &(_, kind, names) = NAMED.iter().find(|(known, ..)| is(name, known))?;
    let is_option = |word: &&&[u8]| OPTIONS.iter().any(|option| is(word, option));
    let named: Vec<&[u8]> = match names {
        Names::One(index) => words.get(index).copied().into_iter().collect(),
        Names::All => words.to_vec(),
        Names::FirstOfTwo => words.iter().step_by(2).copied().collect(),
        Names::LastOf(count) => {
            let options = words.iter().take_while(is_option).count();
            words.iter().skip(options + count - 1).step_by(count).copied().collect()
        }
    };
    Some(named.into_iter().map(|name| Place::named(kind, name)).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Keys;
    use crate::{Draft, find};

    proptest! {
        #[test]
        fn they_do_the_same_with_only_what_they_name(
            made in prop_oneof![Just("hset"), Just("sadd"), Just("zadd")],
            numbers in prop::collection::vec(0u8..9, 0..9),
            words in prop::collection::vec("[0-9]|nx|xx|gt|ch|incr", 0..7),
        ) {
            let mut keys = Keys::default();
            let numbers: Vec<String> = numbers.iter().map(u8::to_string).collect();
            let numbers: Vec<&[u8]> = numbers.iter().map(String::as_bytes).collect();
            let _ = keys.run(made.as_bytes(), &[&[&b"key"[..]], &numbers[..]].concat());
            let words: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
            for (name, ..) in NAMED {
                let run = |mut key: Draft| {
                    let answer = (find(name.as_bytes()).unwrap().run)(&mut key, &words);
                    key.settle();
                    (answer, key.into_patch())
                };
                let places = places(name.as_bytes(), &words).unwrap();
                let part = keys.elements(b"key").excerpt(places.into_iter());
                prop_assert_eq!(run(keys.draft(b"key")), run(keys.draft_with(part)), "{} {:?}", name, words);
            }
        }
    }
}
