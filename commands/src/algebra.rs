//! Set algebra: commands that combine several sets, and may store the result at another key.
//!
//! The input keys of a command are its *sources*. The sorted set commands, such as `ZINTER`, share the
//! helpers in this module and accept both sets and sorted sets, so the sources of one command may be of
//! different kinds.

use std::collections::BTreeSet;

use gyre_protocol::{Args, Reply};
use gyre_storage::{Element, ElementId, ElementKind};
use itertools::Itertools;

use crate::args::{is_keyword, parse_at_least, parse_element_count};
use crate::collection::CollectionCommand;
use crate::error::CommandError;
use crate::key_view::KeyView;
use crate::multi_key::SourceScan::{FirstAndSmaller, Smallest, SmallestUntilLimit};
use crate::multi_key::{all_sources, destination_and_sources};
use crate::range_reply::RangeFormat;
use crate::spec::key_spec::{counted_keys, key, keys};
use crate::spec::{CommandSpec, Group, Handler, Lookups};
use crate::{KeyPositions, MultiKeyResult};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Set.command("sinter", -2, Handler::join(Smallest, all_sources, sinter))
        .flags("readonly").key_specs(&[keys(1, -1, 1, "RO access")]).tips(&["nondeterministic_output_order"])
        .lookups(Lookups::SETS)
        .arguments("key...").since("1.0.0")
        .complexity("O(K * M log N) for K keys, with M members in the smallest set and N in the largest")
        .summary("List the members that all of the sets have in common"),
    Group::Set.command("sinterstore", -3, Handler::join(Smallest, destination_and_sources, sinterstore))
        .flags("write denyoom").key_specs(&[key("OW update"), keys(2, -1, 1, "RO access")])
        .events('s', |log| log.replaced("sinterstore"))
        .lookups(Lookups::SETS)
        .arguments("destination:key key...").since("1.0.0")
        .complexity("O(N log N) for a total of N members across all keys, including the destination")
        .summary("Run SINTER, and overwrite the destination key with the result"),
    Group::Set.command("sintercard", -3, Handler::join(SmallestUntilLimit, key_positions_from_numkeys, sintercard))
        .flags("readonly movablekeys").key_specs(&[counted_keys(1, "RO access")])
        .lookups(Lookups::SETS.only_if(has_valid_numkeys_and_limit))
        .arguments("numkeys:integer key... [LIMIT limit:integer]").since("7.0.0")
        .complexity("O(K * M log N) for K keys, with M members in the smallest set and N in the largest")
        .summary("Count the members that all of the sets have in common, and stop counting at LIMIT"),
    Group::Set.command("sunion", -2, Handler::combine(all_sources, sunion))
        .flags("readonly").key_specs(&[keys(1, -1, 1, "RO access")]).tips(&["nondeterministic_output_order"])
        .lookups(Lookups::SETS)
        .arguments("key...").since("1.0.0").complexity("O(N log N) for a total of N members across all keys")
        .summary("List the members that occur in at least one of the sets"),
    Group::Set.command("sunionstore", -3, Handler::combine(destination_and_sources, sunionstore))
        .flags("write denyoom").key_specs(&[key("OW update"), keys(2, -1, 1, "RO access")])
        .events('s', |log| log.replaced("sunionstore"))
        .lookups(Lookups::SETS)
        .arguments("destination:key key...").since("1.0.0")
        .complexity("O(N log N) for a total of N members across all keys, including the destination")
        .summary("Run SUNION, and overwrite the destination key with the result"),
    Group::Set.command("sdiff", -2, Handler::join(FirstAndSmaller, all_sources, sdiff))
        .flags("readonly").key_specs(&[keys(1, -1, 1, "RO access")]).tips(&["nondeterministic_output_order"])
        .lookups(Lookups::SETS)
        .arguments("key...").since("1.0.0").complexity("O(N log N) for a total of N members across all keys")
        .summary("List the members of the first set that occur in none of the others"),
    Group::Set.command("sdiffstore", -3, Handler::join(FirstAndSmaller, destination_and_sources, sdiffstore))
        .flags("write denyoom").key_specs(&[key("OW update"), keys(2, -1, 1, "RO access")])
        .events('s', |log| log.replaced("sdiffstore"))
        .lookups(Lookups::SETS)
        .arguments("destination:key key...").since("1.0.0")
        .complexity("O(N log N) for a total of N members across all keys, including the destination")
        .summary("Run SDIFF, and overwrite the destination key with the result"),
];

/// The internal command `gyre.probe key ids`, which tests membership in a set or sorted set without
/// transferring the collection. `ids` is a concatenation of 16-byte little-endian element IDs (hashes of
/// member names). For each ID, the reply has the member's value (its encoded score, or an empty string in a
/// set), or nil if there is no such member.
pub(crate) const PROBE: CollectionCommand = CollectionCommand::internal("gyre.probe", |key, args| {
    let kind = SourceKey::new(key, &[ElementKind::Set, ElementKind::SortedSet])?.kind;
    let (ids, _) = args.first().ok_or(CommandError::SYNTAX)?.as_chunks();
    let members = ids.iter().map(|id| key.get_by_id(ElementId { kind, raw: u128::from_le_bytes(*id) }));
    let value = |member: &Element| Reply::bulk(member.value());
    Ok(Reply::Array(members.map(|member| member.map_or(Reply::Null, value)).collect()))
});

/// The internal command `gyre.ids key start count`: returns the IDs of up to `count` members, from index
/// `start` on, in the form that [`PROBE`] takes.
pub(crate) const MEMBER_IDS: CollectionCommand = CollectionCommand::internal("gyre.ids", |key, args| {
    let kind = SourceKey::new(key, &[ElementKind::Set, ElementKind::SortedSet])?.kind;
    let [start, count] = args else { return Err(CommandError::SYNTAX) };
    let members =
        key.iter(kind, parse_element_count(start)?.min(key.len(kind))).take(parse_element_count(count)?);
    Ok(Reply::Bulk(members.flat_map(|member| member.id.raw.to_le_bytes()).collect()))
});

/// `SINTER key …`.
fn sinter(keys: &[KeyView], _: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    Ok(reply_with(keys, intersect(&set_sources(keys)?)))
}

/// `SINTERSTORE destination key …`.
fn sinterstore(keys: &[KeyView], _: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    Ok(MultiKeyResult::store(keys, ElementKind::Set, intersect(&set_sources(keys)?)))
}

/// `SINTERCARD numkeys key … [LIMIT limit]`: the size of the intersection.
fn sintercard(keys: &[KeyView], args: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    let limit = parse_limit(args.get(1 + keys.len()..).unwrap_or_default())?;
    Ok(MultiKeyResult::reply_only(Reply::count(intersect(&set_sources(keys)?).take(limit).count())))
}

fn has_valid_numkeys_and_limit(args: Args<'_>) -> bool {
    let args = Vec::from_iter(args.from(1));
    key_positions_from_numkeys(&args)
        .is_ok_and(|keys| parse_limit(args.get(keys.sources.end..).unwrap_or_default()).is_ok())
}

/// Parses `[LIMIT limit]` into the maximum number of members to count. As in Redis, 0 means no limit.
pub(crate) fn parse_limit(options: &[&[u8]]) -> Result<usize, CommandError> {
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, value] if is_keyword(name, "limit") => {
                limit = parse_at_least(0, value, "ERR LIMIT can't be negative")?;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(if limit == 0 { usize::MAX } else { limit })
}

/// `SUNION key …`.
fn sunion(keys: &[KeyView], _: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    Ok(reply_with(keys, union(&set_sources(keys)?)))
}

/// `SUNIONSTORE destination key …`.
fn sunionstore(keys: &[KeyView], _: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    Ok(MultiKeyResult::store(keys, ElementKind::Set, union(&set_sources(keys)?)))
}

/// `SDIFF key …`: the members of the first set that are in no other set.
fn sdiff(keys: &[KeyView], _: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    Ok(reply_with(keys, diff(&set_sources(keys)?)))
}

/// `SDIFFSTORE destination key …`.
fn sdiffstore(keys: &[KeyView], _: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    Ok(MultiKeyResult::store(keys, ElementKind::Set, diff(&set_sources(keys)?)))
}

/// A result that replies with `members`, and stores nothing.
fn reply_with(keys: &[KeyView], members: impl Iterator<Item = Element>) -> MultiKeyResult {
    MultiKeyResult::list(keys, members, RangeFormat::Set(|member| Reply::bulk(member.name())))
}

/// Finds the positions of the keys in arguments of the form `numkeys key … [options]`.
fn key_positions_from_numkeys(args: &[&[u8]]) -> Result<KeyPositions, CommandError> {
    let (numkeys, args_after_numkeys) = args.split_first().ok_or(CommandError::SYNTAX)?;
    let numkeys = parse_at_least(1, numkeys, "ERR numkeys should be greater than 0")?;
    if numkeys > args_after_numkeys.len() {
        return Err(CommandError::text("ERR Number of keys can't be greater than number of args"));
    }
    Ok(KeyPositions { destination: None, sources: 1..1 + numkeys })
}

/// A source key, and the kind of collection that it holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SourceKey<'a> {
    key: &'a KeyView,
    kind: ElementKind,
}

impl<'a> SourceKey<'a> {
    /// Interprets `key` as the first of `kinds` that matches its type. A missing key is an empty source.
    pub(crate) fn new(key: &'a KeyView, kinds: &[ElementKind]) -> Result<SourceKey<'a>, CommandError> {
        let kind = kinds.iter().copied().find(|kind| key.check_kind(*kind).is_ok());
        kind.map(|kind| SourceKey { key, kind }).ok_or(CommandError::WRONG_TYPE)
    }

    /// This source's element that has the same name as `element`, if any. `element` may come from another
    /// kind of collection: the lookup uses `element.id.raw`, which is a hash of the element's name and does
    /// not depend on the kind.
    pub(crate) fn get(self, element: &Element) -> Option<Element> {
        self.key.with_element(ElementId { kind: self.kind, raw: element.id.raw }, Element::clone)
    }

    pub(crate) fn len(self) -> usize {
        self.key.len(self.kind)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Element> {
        self.key.scan_all(self.kind)
    }
}

/// Interprets each of `keys` as a set. Fails if a key holds another type.
fn set_sources(keys: &[KeyView]) -> Result<Vec<SourceKey<'_>>, CommandError> {
    keys.iter().map(|key| SourceKey::new(key, &[ElementKind::Set])).collect()
}

/// The intersection: elements whose names are in all sources.
pub(crate) fn intersect(sources: &[SourceKey<'_>]) -> impl Iterator<Item = Element> {
    let smallest_source = sources.iter().min_by_key(|source| source.len()).copied();
    let elements = smallest_source.into_iter().flat_map(SourceKey::iter);
    elements.filter(|element| sources.iter().all(|source| source.get(element).is_some()))
}

/// The union: one element for each name in any source.
fn union(sources: &[SourceKey<'_>]) -> impl Iterator<Item = Element> {
    let merged = sources.iter().copied().map(SourceKey::iter).kmerge_by(|one, other| one.id < other.id);
    merged.dedup_by(|one, other| one.id == other.id)
}

/// The difference: elements of the first source whose names are in no other source.
pub(crate) fn diff(sources: &[SourceKey<'_>]) -> impl Iterator<Item = Element> {
    let first_source = sources.first().copied();
    // Looking up every element of the first source in every other source would take O(elements × sources)
    // time. The sources that are smaller than the first are therefore merged into one set, `excluded_ids`,
    // which needs only one lookup per element. A paged source is not merged, because it may not fit in memory.
    let is_smaller = |source: &SourceKey<'_>| {
        first_source.is_some_and(|first_source| source.len() < first_source.len() && !source.key.is_paged())
    };
    let (smaller_sources, larger_sources): (Vec<_>, Vec<_>) =
        sources.iter().skip(1).copied().partition(is_smaller);
    let excluded_ids: BTreeSet<u128> =
        smaller_sources.into_iter().flat_map(SourceKey::iter).map(|element| element.id.raw).collect();
    first_source.into_iter().flat_map(SourceKey::iter).filter(move |element| {
        // The braces copy `raw`, because a field of a packed struct cannot be borrowed.
        !excluded_ids.contains(&{ element.id.raw })
            && larger_sources.iter().all(|source| source.get(element).is_none())
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::{Keyspace, empty_key_view};

    fn set(members: &BTreeSet<u8>) -> KeyView {
        let mut set = empty_key_view(1);
        for member in members {
            set.put(ElementKind::Set, &[*member], b"");
        }
        set
    }

    fn stored_members(result: MultiKeyResult) -> BTreeSet<u8> {
        let MultiKeyResult::Store(stored) = result else { panic!("nothing is stored") };
        stored.elements.map(|member| member.name()[0]).collect()
    }

    #[test]
    fn replies_match_redis() {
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
        Keyspace::default().check(lines);
    }

    #[test]
    fn keys_of_other_types_are_rejected() {
        let mut hash = empty_key_view(1);
        hash.put(ElementKind::Hash, b"field", b"value");
        for command in COMMANDS {
            let result =
                (command.combiner().unwrap().run)(&[empty_key_view(1), hash.clone()], &[b"2", b"a", b"b"]);
            assert_eq!(result.err(), Some(CommandError::WRONG_TYPE), "{}", command.name);
        }
    }

    proptest! {
        #[test]
        fn set_operations_give_the_same_results_as_btreeset(
            a: BTreeSet<u8>, b: BTreeSet<u8>, c: BTreeSet<u8>, limit in 1usize..9,
        ) {
            let keys = [set(&a), set(&b), set(&c)];
            let common = &(&a & &b) & &c;
            prop_assert_eq!(stored_members(sunionstore(&keys, &[]).unwrap()), &(&a | &b) | &c);
            prop_assert_eq!(stored_members(sdiffstore(&keys, &[]).unwrap()), &(&a - &b) - &c);
            let args = [&b"3"[..], b"a", b"b", b"c", b"limit", &limit.to_string().into_bytes()];
            prop_assert_eq!(sintercard(&keys, &args).unwrap().into_reply(), Reply::count(common.len().min(limit)));
            prop_assert_eq!(stored_members(sinterstore(&keys, &[]).unwrap()), common);
        }
    }
}
