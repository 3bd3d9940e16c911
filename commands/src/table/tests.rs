//! Properties that hold for every entry of the command table, and for arbitrary client input.
//!
//! A *container* is a command that has subcommands, such as `CONFIG`.

use gyre_protocol::{OwnedArgs, Resp, Writer};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::spec::NotificationFlags;

#[test]
fn subcommands_follow_their_container_and_are_named_after_it() {
    for command in all() {
        assert!(std::ptr::eq(command, &raw const TABLE[command.index()]));
        let name_prefix = format!("{}|", command.name);
        let entries_with_prefix = all().iter().filter(|entry| entry.name.starts_with(&name_prefix));
        assert!(
            entries_with_prefix
                .map(|entry| entry.name)
                .eq(command.subcommands().iter().map(|entry| entry.name))
        );
    }
}

/// On a full disk, Gyre rejects the commands that may add data, but still runs those that only remove data.
/// Redis marks the commands that may add data with its `denyoom` flag, so `may_add_data` must agree with that
/// flag.
#[test]
fn a_collection_command_may_add_data_if_and_only_if_it_has_the_denyoom_flag() {
    for command in all() {
        let name = command.name.as_bytes();
        if let Some(collection_command) = find_collection_command(name) {
            assert_eq!(
                collection_command.may_add_data,
                command.flags.contains(Flags::DENYOOM),
                "{}",
                command.name
            );
        }
    }
}

#[test]
fn command_lookup_is_case_insensitive() {
    for command in top_level() {
        let mixed_case_letters = command.name.char_indices().map(|(position, letter)| match position % 2 {
            0 => letter.to_ascii_uppercase(),
            _ => letter,
        });
        for name in
            [command.name, &command.name.to_ascii_uppercase(), &mixed_case_letters.collect::<String>()]
        {
            assert_eq!(lookup(name.as_bytes()).map(|found| found.name), Some(command.name));
        }
    }
}

#[test]
fn a_command_has_no_handler_of_its_own_if_and_only_if_it_requires_a_subcommand() {
    for command in all() {
        let requires_subcommand = command.subcommands > 0 && command.arity == -2;
        assert_eq!(matches!(command.handler, Handler::Subcommands), requires_subcommand, "{}", command.name);
    }
}

/// Generates one argument: the name of a command or subcommand, in lowercase or uppercase, or random bytes.
fn any_arg() -> impl Strategy<Value = Vec<u8>> {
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
    fn any_request_resolves_to_a_command_or_a_single_line_error(args in prop::collection::vec(any_arg(), 1..8)) {
        let owned: OwnedArgs = args.iter().collect();
        match resolve(owned.args()) {
            Ok(command) => {
                assert!(command.accepts_arg_count(args.len()));
                let keys: Vec<usize> = command.keys(owned.args()).map(|(index, _)| index).collect();
                assert!(keys.iter().all(|index| *index > 0 && *index < args.len()), "{keys:?} of {args:?}");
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
    fn introspection_returns_a_reply_for_any_arguments(args in prop::collection::vec(any_arg(), 0..6)) {
        let owned: OwnedArgs = args.iter().collect();
        let replies = [
            introspect::info_by_names(owned.args()),
            introspect::list(owned.args()),
            introspect::get_keys(owned.args(), true),
            docs::docs(owned.args()),
        ];
        let mut out = Vec::new();
        replies.iter().for_each(|reply| reply.write(&mut Writer::new(&mut out, Resp::Three)));
        assert!(out.ends_with(b"\r\n"));
    }

    #[test]
    fn lookup_succeeds_if_and_only_if_the_name_is_that_of_a_top_level_command(name in any_arg()) {
        let expected = top_level().find(|entry| entry.name.as_bytes().eq_ignore_ascii_case(&name));
        assert_eq!(lookup(&name).map(CommandSpec::index), expected.map(CommandSpec::index));
    }
}

#[test]
fn every_command_that_writes_a_key_declares_its_events() {
    let writes =
        all().iter().filter(|command| command.flags.contains(Flags::WRITE) && !command.keys.is_empty());
    let silent_writes = writes.filter(|command| command.events.is_none()).map(|command| command.name);
    assert_eq!(Vec::from_iter(silent_writes), ["xack", "gyre|restore"]);
}

#[test]
fn expiry_and_eviction_events_add_no_work_to_any_command() {
    let enabled = NotificationFlags::parse("KExe").unwrap();
    assert!(all().iter().all(|command| command.enabled_events(enabled).is_none()));
}
