//! A table of the commands that access only the elements (hash fields or members) named in their arguments.
//! Such a command can run without loading the whole collection, which may be large.

use gyre_storage::{ElementId, ElementKind};

/// Which of a command's arguments are element names. Only the arguments after the key are considered.
#[derive(Clone, Copy, Debug)]
enum NameArgs {
    /// The argument at this index.
    One(usize),
    /// All arguments.
    All,
    /// The arguments after any leading options ([`LEADING_OPTIONS`]) form groups of this size, and the last
    /// argument of each group is a name. For example, `ZADD` takes groups of two: `score member`.
    LastOfGroup(usize),
    /// The arguments form pairs, such as `field value`, and the first argument of each pair is a name.
    FirstOfPair,
}

/// For each command: its name, the kind of collection that it works on, and which arguments name elements.
const NAMED_ELEMENT_COMMANDS: &[(&str, ElementKind, NameArgs)] = &[
    ("hget", ElementKind::Hash, NameArgs::One(0)),
    ("hexists", ElementKind::Hash, NameArgs::One(0)),
    ("hstrlen", ElementKind::Hash, NameArgs::One(0)),
    ("hsetnx", ElementKind::Hash, NameArgs::One(0)),
    ("hincrby", ElementKind::Hash, NameArgs::One(0)),
    ("hincrbyfloat", ElementKind::Hash, NameArgs::One(0)),
    ("hmget", ElementKind::Hash, NameArgs::All),
    ("hdel", ElementKind::Hash, NameArgs::All),
    ("hset", ElementKind::Hash, NameArgs::FirstOfPair),
    ("hmset", ElementKind::Hash, NameArgs::FirstOfPair),
    ("sismember", ElementKind::Set, NameArgs::One(0)),
    ("smismember", ElementKind::Set, NameArgs::All),
    ("sadd", ElementKind::Set, NameArgs::All),
    ("srem", ElementKind::Set, NameArgs::All),
    ("zscore", ElementKind::SortedSet, NameArgs::One(0)),
    ("zmscore", ElementKind::SortedSet, NameArgs::All),
    ("zadd", ElementKind::SortedSet, NameArgs::LastOfGroup(2)),
    ("zincrby", ElementKind::SortedSet, NameArgs::LastOfGroup(2)),
    ("zrem", ElementKind::SortedSet, NameArgs::All),
    ("geoadd", ElementKind::SortedSet, NameArgs::LastOfGroup(3)),
    ("geopos", ElementKind::SortedSet, NameArgs::All),
    ("geohash", ElementKind::SortedSet, NameArgs::All),
    ("geodist", ElementKind::SortedSet, NameArgs::All),
];

/// The options of `ZADD` and `GEOADD`, which precede the members.
const LEADING_OPTIONS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];

/// Returns the IDs of the elements that the command called `name` accesses when `args` are its arguments
/// after the key. The result may also include IDs that the command does not access. Returns `None` if the
/// command may access elements that its arguments do not name.
pub fn named_element_ids(name: &[u8], args: &[&[u8]]) -> Option<Vec<ElementId>> {
    let is = |arg: &[u8], name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
    let &(_, kind, name_args) = NAMED_ELEMENT_COMMANDS.iter().find(|(command, ..)| is(name, command))?;
    let is_option = |arg: &&&[u8]| LEADING_OPTIONS.iter().any(|option| is(arg, option));
    let element_names: Vec<&[u8]> = match name_args {
        NameArgs::One(index) => args.get(index).copied().into_iter().collect(),
        NameArgs::All => args.to_vec(),
        NameArgs::FirstOfPair => args.iter().step_by(2).copied().collect(),
        NameArgs::LastOfGroup(group_len) => {
            let option_count = args.iter().take_while(is_option).count();
            args.iter().skip(option_count + group_len - 1).step_by(group_len).copied().collect()
        }
    };
    Some(element_names.into_iter().map(|name| ElementId::from_name(kind, name)).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Keyspace;
    use crate::{KeyView, find};

    proptest! {
        /// A projection is a partial copy of a collection, which contains only the requested elements.
        #[test]
        fn commands_behave_the_same_on_a_projection_of_the_named_elements(
            setup in prop_oneof![Just("hset"), Just("sadd"), Just("zadd")],
            numbers in prop::collection::vec(0u8..9, 0..9),
            args in prop::collection::vec("[0-9]|nx|xx|gt|ch|incr", 0..7),
        ) {
            let mut keys = Keyspace::default();
            let numbers: Vec<String> = numbers.iter().map(u8::to_string).collect();
            let numbers: Vec<&[u8]> = numbers.iter().map(String::as_bytes).collect();
            let _ = keys.run(setup.as_bytes(), &[&[&b"key"[..]], &numbers[..]].concat());
            let args: Vec<&[u8]> = args.iter().map(String::as_bytes).collect();
            for (name, ..) in NAMED_ELEMENT_COMMANDS {
                let run = |mut key: KeyView| {
                    let reply = (find(name.as_bytes()).unwrap().run)(&mut key, &args);
                    key.finish_command();
                    (reply, key.into_patch())
                };
                let ids = named_element_ids(name.as_bytes(), &args).unwrap();
                let projection = keys.elements(b"key").projection(ids.into_iter());
                prop_assert_eq!(run(keys.key_view(b"key")), run(keys.key_view_with(projection)), "{} {:?}", name, args);
            }
        }
    }
}
