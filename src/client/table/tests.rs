//! What holds for every row, and for whatever a client writes.

use gyre_protocol::{OwnedArgs, Resp, Writer};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

#[test]
fn subcommands_follow_their_container_and_are_named_after_it() {
    for command in all() {
        assert!(std::ptr::eq(command, &raw const TABLE[command.number()]));
        let container = format!("{}|", command.name);
        let named_after_it = all().iter().filter(|other| other.name.starts_with(&container));
        assert!(named_after_it.map(|other| other.name).eq(command.subcommands().iter().map(|row| row.name)));
    }
}

/// What only removes is done on a full disk.
#[test]
fn commands_on_collections_take_room_where_redis_says_so() {
    for command in all() {
        let name = command.name.as_bytes();
        // Some forms of GEORADIUS store, and others do not.
        if gyre_collections::find(name).is_some() && gyre_collections::find_many(name).is_none() {
            assert_eq!(gyre_collections::takes_room(name), command.flags.has("denyoom"), "{}", command.name);
        }
    }
}

#[test]
fn every_command_is_found_in_any_case() {
    for command in top_level() {
        let mixed = command.name.char_indices().map(|(at, letter)| match at % 2 {
            0 => letter.to_ascii_uppercase(),
            _ => letter,
        });
        for name in [command.name, &command.name.to_ascii_uppercase(), &mixed.collect::<String>()] {
            assert_eq!(lookup(name.as_bytes()).map(|found| found.name), Some(command.name));
        }
    }
}

#[test]
fn only_containers_have_no_function() {
    for command in all() {
        let is_container = command.subcommands > 0 && command.arity == -2;
        assert_eq!(matches!(command.run, Run::Subcommands), is_container, "{}", command.name);
    }
}

#[test]
fn a_command_on_keys_never_answers_at_once() {
    for command in all() {
        assert!(command.keys.is_empty() || matches!(command.run, Run::Task(_)), "{}", command.name);
    }
}

/// Names of commands in any case, their subcommands, and words that are neither.
fn word() -> impl Strategy<Value = Vec<u8>> {
    let names: Vec<&'static str> = all().iter().flat_map(|command| command.name.split('|')).collect();
    prop_oneof![
        select(names.clone()).prop_map(|name| name.as_bytes().to_vec()),
        select(names).prop_map(|name| name.to_ascii_uppercase().into_bytes()),
        prop::collection::vec(any::<u8>(), 0..20),
        prop::collection::vec(any::<u8>(), 120..140),
    ]
}

proptest! {
    #[test]
    fn any_words_get_a_row_or_one_line_of_error(words in prop::collection::vec(word(), 1..8)) {
        let owned: OwnedArgs = words.iter().collect();
        match resolve(owned.args()) {
            Ok(command) => {
                assert!(command.accepts(words.len()));
                let keys: Vec<usize> = command.keys(owned.args()).map(|(index, _)| index).collect();
                assert!(keys.iter().all(|index| *index > 0 && *index < words.len()), "{keys:?} of {words:?}");
            }
            Err(reply) => {
                let mut out = Vec::new();
                reply.write(&mut Writer::new(&mut out, Resp::Two));
                let line = out.strip_suffix(b"\r\n").expect("the reply ends with CRLF");
                assert!((line.starts_with(b"-ERR ") || line.starts_with(b"-EXECABORT ")) && !line.iter().any(|byte| matches!(byte, b'\r' | b'\n')));
            }
        }
    }

    #[test]
    fn command_answers_whatever_it_is_asked(words in prop::collection::vec(word(), 0..6)) {
        let owned: OwnedArgs = words.iter().collect();
        let answers = [
            introspect::infos(owned.args()),
            introspect::list(owned.args()),
            introspect::get_keys(owned.args(), true),
            docs::docs(owned.args()),
        ];
        let mut out = Vec::new();
        answers.iter().for_each(|answer| answer.write(&mut Writer::new(&mut out, Resp::Three)));
        assert!(out.ends_with(b"\r\n"));
    }

    #[test]
    fn lookup_finds_exactly_the_names_of_the_table(name in word()) {
        let expected = top_level().find(|row| row.name.as_bytes().eq_ignore_ascii_case(&name));
        assert_eq!(lookup(&name).map(Command::number), expected.map(Command::number));
    }
}
