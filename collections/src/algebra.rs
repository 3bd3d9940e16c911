//! Set algebra: commands that combine several sets, and may store the result at another key.
//!
//! Sources may be of different kinds, so that sorted sets can be combined with sets.

use std::collections::BTreeSet;

use gyre_storage::{Element, Kind, Place};

use crate::many::{all, behind_destination};
use crate::words::{at_least, is};
use crate::{Answer, Combined, Draft, Keys, ManyKeys, Refusal};

pub(crate) const COMMANDS: &[ManyKeys] = &[
    ManyKeys { name: "sinter", keys: all, run: sinter },
    ManyKeys { name: "sinterstore", keys: behind_destination, run: sinterstore },
    ManyKeys { name: "sintercard", keys: counted, run: sintercard },
    ManyKeys { name: "sunion", keys: all, run: sunion },
    ManyKeys { name: "sunionstore", keys: behind_destination, run: sunionstore },
    ManyKeys { name: "sdiff", keys: all, run: sdiff },
    ManyKeys { name: "sdiffstore", keys: behind_destination, run: sdiffstore },
];

/// `SINTER key …`.
fn sinter(keys: &[Draft], _: &[&[u8]]) -> Result<Combined, Refusal> {
    Ok(told(inter(&sets(keys)?)))
}

/// `SINTERSTORE destination key …`.
fn sinterstore(keys: &[Draft], _: &[&[u8]]) -> Result<Combined, Refusal> {
    Ok(stored(inter(&sets(keys)?)))
}

/// `SINTERCARD numkeys key … [LIMIT limit]`: the size of the intersection.
fn sintercard(keys: &[Draft], words: &[&[u8]]) -> Result<Combined, Refusal> {
    let limit = limit(words.get(1 + keys.len()..).unwrap_or_default())?;
    Ok(Combined::told(Answer::count(inter(&sets(keys)?).take(limit).count())))
}

/// Parses `[LIMIT limit]` into the maximum number of members to count.
pub(crate) fn limit(options: &[&[u8]]) -> Result<usize, Refusal> {
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, value] if is(name, "limit") => limit = at_least(0, value, "ERR LIMIT can't be negative")?,
            _ => return Err(Refusal::SYNTAX),
        }
    }
    Ok(if limit == 0 { usize::MAX } else { limit })
}

/// `SUNION key …`.
fn sunion(keys: &[Draft], _: &[&[u8]]) -> Result<Combined, Refusal> {
    Ok(told(union(&sets(keys)?)))
}

/// `SUNIONSTORE destination key …`.
fn sunionstore(keys: &[Draft], _: &[&[u8]]) -> Result<Combined, Refusal> {
    Ok(stored(union(&sets(keys)?)))
}

/// `SDIFF key …`: the members of the first set that are in no other set.
fn sdiff(keys: &[Draft], _: &[&[u8]]) -> Result<Combined, Refusal> {
    Ok(told(diff(&sets(keys)?)))
}

/// `SDIFFSTORE destination key …`.
fn sdiffstore(keys: &[Draft], _: &[&[u8]]) -> Result<Combined, Refusal> {
    Ok(stored(diff(&sets(keys)?)))
}

/// Replies with these members.
fn told<'a>(members: impl Iterator<Item = &'a Element>) -> Combined {
    Combined::told(Answer::Set(members.map(|member| Answer::bytes(member.name())).collect()))
}

/// Stores these members as a set.
fn stored<'a>(members: impl Iterator<Item = &'a Element>) -> Combined {
    Combined::stored(Kind::Set, members.map(|member| (member.name().to_vec(), Vec::new())))
}

/// Finds the keys in `numkeys key … [options]`.
fn counted(words: &[&[u8]]) -> Result<Keys, Refusal> {
    let (numkeys, rest) = words.split_first().ok_or(Refusal::SYNTAX)?;
    let numkeys = at_least(1, numkeys, "ERR numkeys should be greater than 0")?;
    if numkeys > rest.len() {
        return Err(Refusal::text("ERR Number of keys can't be greater than number of args"));
    }
    Ok(Keys { destination: None, sources: 1..1 + numkeys })
}

/// A source key, and the kind of collection that it holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source<'a> {
    key: &'a Draft,
    kind: Kind,
}

impl<'a> Source<'a> {
    /// Interprets `key` as the first of `kinds` that matches its type. A missing key is an empty source.
    pub(crate) fn new(key: &'a Draft, kinds: &[Kind]) -> Result<Source<'a>, Refusal> {
        let kind = kinds.iter().copied().find(|kind| key.require(*kind).is_ok());
        kind.map(|kind| Source { key, kind }).ok_or(Refusal::WRONG_TYPE)
    }

    /// The element with the same name as `element`. The element ID of a name does not depend on the kind.
    pub(crate) fn get(self, element: &Element) -> Option<&'a Element> {
        self.key.at(Place { kind: self.kind, at: element.place.at })
    }

    pub(crate) fn len(self) -> usize {
        self.key.len(self.kind)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = &'a Element> {
        self.key.iter(self.kind, 0)
    }
}

fn sets(keys: &[Draft]) -> Result<Vec<Source<'_>>, Refusal> {
    keys.iter().map(|key| Source::new(key, &[Kind::Set])).collect()
}

/// The intersection: elements whose names are in all sources.
pub(crate) fn inter<'a>(sources: &[Source<'a>]) -> impl Iterator<Item = &'a Element> {
    let smallest = sources.iter().min_by_key(|source| source.len()).copied();
    let elements = smallest.into_iter().flat_map(Source::iter);
    elements.filter(|element| sources.iter().all(|source| source.get(element).is_some()))
}

/// The union: one element for each name in any source.
fn union<'a>(sources: &[Source<'a>]) -> impl Iterator<Item = &'a Element> {
    let mut elements: Vec<&Element> = sources.iter().copied().flat_map(Source::iter).collect();
    elements.sort_by_key(|element| element.place.at);
    elements.dedup_by_key(|element| element.place.at);
    elements.into_iter()
}

/// The difference: elements of the first source whose names are in no other source.
pub(crate) fn diff<'a>(sources: &[Source<'a>]) -> impl Iterator<Item = &'a Element> {
    let first = sources.first().copied();
    // Probing every other source for every element would cost their product, so the smaller ones are merged.
    let is_smaller = |other: &Source<'_>| first.is_some_and(|first| other.len() < first.len());
    let (smaller, larger): (Vec<Source<'a>>, Vec<Source<'a>>) =
        sources.iter().skip(1).copied().partition(is_smaller);
    let removed: BTreeSet<u128> =
        smaller.into_iter().flat_map(Source::iter).map(|element| element.place.at).collect();
    first.into_iter().flat_map(Source::iter).filter(move |element| {
        !removed.contains(&{ element.place.at }) && larger.iter().all(|other| other.get(element).is_none())
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::{Keys, draft};

    fn set(members: &BTreeSet<u8>) -> Draft {
        let mut set = draft(1);
        for member in members {
            set.put(Kind::Set, &[*member], b"");
        }
        set
    }

    fn members(combined: Combined) -> BTreeSet<u8> {
        let stored = combined.store.unwrap().elements;
        assert_eq!(combined.answer, Answer::count(stored.len()));
        stored.into_iter().map(|(name, _)| name[0]).collect()
    }

    #[test]
    fn answers_are_those_of_redis() {
        let lines = "
            sadd a 1 2 3                       = 3
            sadd b 2 3 4                       = 3
            sinter a b                         = {2 3}
            sunion a b none                    = {1 2 3 4}
            sdiff a b none                     = {1}
            sinterstore a a b                  = 2
            smembers a                         = {2 3}
            sdiffstore b a b                   = 0
            scard b                            = 0
            sintercard 1 a                     = 2
            sintercard 1 a limit               = ERR syntax error
            sintercard 1 a limit -1            = ERR LIMIT can't be negative
            sintercard 1 a limit x             = ERR LIMIT can't be negative
            sintercard 1 a LIMIT 1             = 1
            sintercard 1 a LIMIT 1 limit 0     = 2
            sintercard x a                     = ERR numkeys should be greater than 0
            sintercard 0 a                     = ERR numkeys should be greater than 0
            sintercard 2 a                     = ERR Number of keys can't be greater than number of args";
        Keys::default().check(lines);
    }

    #[test]
    fn other_kinds_are_refused() {
        let mut hash = draft(1);
        hash.put(Kind::Hash, b"field", b"value");
        for command in COMMANDS {
            let result = (command.run)(&[draft(1), hash.clone()], &[b"2", b"a", b"b"]);
            assert_eq!(result, Err(Refusal::WRONG_TYPE), "{}", command.name);
        }
    }

    proptest! {
        #[test]
        fn sets_are_combined_as_sets(a: BTreeSet<u8>, b: BTreeSet<u8>, c: BTreeSet<u8>, limit in 1usize..9) {
            let keys = [set(&a), set(&b), set(&c)];
            let both = &(&a & &b) & &c;
            prop_assert_eq!(members(sunionstore(&keys, &[]).unwrap()), &(&a | &b) | &c);
            prop_assert_eq!(members(sdiffstore(&keys, &[]).unwrap()), &(&a - &b) - &c);
            let words = [&b"3"[..], b"a", b"b", b"c", b"limit", &limit.to_string().into_bytes()];
            prop_assert_eq!(sintercard(&keys, &words).unwrap().answer, Answer::count(both.len().min(limit)));
            prop_assert_eq!(members(sinterstore(&keys, &[]).unwrap()), both);
        }
    }
}
