//! The `XGROUP` subcommands, which manage a stream's consumer groups. In each handler, `args` begins with the
//! key's name.

use gyre_protocol::Reply;

use super::display_name;
use super::id::Id;
use super::state::{Consumer, Group, StreamHeader, stream_exists};
use crate::args::{is_keyword, parse_i64};
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::KeyView;
use crate::limits::check_group_or_consumer_name;
use crate::spec::key_spec::keys;
use crate::spec::{self, CommandSpec, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    spec::Group::Stream.container("xgroup").since("5.0.0")
        .summary("Manage a stream's consumer groups and their consumers"),
    spec::Group::Stream.command("xgroup|create", -5, Handler::NamedCollection(create))
        .flags("write denyoom").key_specs(&[keys(2, 0, 1, "RW insert")])
        .events('t', |log| log.updated("xgroup-create"))
        .arguments("key group id [MKSTREAM] [ENTRIESREAD entries-read:integer]").since("5.0.0")
        .complexity("O(log N) for N entries")
        .summary("Register a consumer group, whose consumers will receive the entries after a given ID"),
    spec::Group::Stream.command("xgroup|setid", -5, Handler::NamedCollection(set_id))
        .flags("write").key_specs(&[keys(2, 0, 1, "RW update")])
        .events('t', |log| log.touched("xgroup-setid"))
        .arguments("key group id [ENTRIESREAD entries-read:integer]").since("5.0.0")
        .complexity("O(log N) for N entries")
        .summary("Rewind or advance the position in the stream from which a group's consumers receive entries"),
    spec::Group::Stream.command("xgroup|destroy", 4, Handler::NamedCollection(destroy))
        .flags("write").key_specs(&[keys(2, 0, 1, "RW delete")])
        .events('t', |log| log.updated("xgroup-destroy"))
        .arguments("key group").since("5.0.0")
        .complexity("O(P log N) for N entries, where P is the number of the group's pending entries plus the number of its consumers")
        .summary("Drop a group together with its consumers and pending entries"),
    spec::Group::Stream.command("xgroup|createconsumer", 5, Handler::NamedCollection(create_consumer))
        .flags("write denyoom").key_specs(&[keys(2, 0, 1, "RW insert")])
        .events('t', |log| log.updated("xgroup-createconsumer"))
        .arguments("key group consumer").since("6.2.0").complexity("O(log N) for N entries")
        .summary("Register a consumer in a group before the consumer's first read"),
    spec::Group::Stream.command("xgroup|delconsumer", 5, Handler::NamedCollection(delete_consumer))
        .flags("write").key_specs(&[keys(2, 0, 1, "RW delete")])
        .events('t', |log| log.updated("xgroup-delconsumer"))
        .arguments("key group consumer").since("5.0.0")
        .complexity("O(M log N) for N entries and the consumer's M pending entries")
        .summary("Drop a consumer from a group, and report how many pending entries were dropped with the consumer"),
    spec::Group::Stream.help("xgroup|help").since("5.0.0"),
];

const KEY_REQUIRED: CommandError = CommandError::text(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an \
     empty stream automatically.",
);

/// The options of `XGROUP CREATE` and `XGROUP SETID`, which follow the ID argument.
#[derive(Default)]
struct Options {
    /// `MKSTREAM`: whether to create the stream if it does not exist.
    may_create: bool,
    /// `ENTRIESREAD`, or `None` if the option is absent or -1.
    entries_read: Option<u64>,
}

impl Options {
    fn parse(args: &[&[u8]], is_create: bool) -> Result<Options, CommandError> {
        let (mut options, mut rest) = (Options::default(), args);
        loop {
            rest = match rest {
                [] => return Ok(options),
                [name, rest @ ..] if is_create && is_keyword(name, "mkstream") => {
                    options.may_create = true;
                    rest
                }
                [name, count, rest @ ..] if is_keyword(name, "entriesread") => {
                    let count = parse_i64(count)?;
                    if count < -1 {
                        return Err(CommandError::text("ERR value for ENTRIESREAD must be positive or -1"));
                    }
                    options.entries_read = u64::try_from(count).ok();
                    rest
                }
                _ => return Err(CommandError::InvalidOptions),
            };
        }
    }
}

/// `XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]`.
fn create(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [_, name, start, options @ ..] = args else { return Err(CommandError::InvalidOptions) };
    check_group_or_consumer_name(name)?;
    let (option_arg_count, options) = (options.len(), Options::parse(options, true)?);
    let stream_exists = stream_exists(key)?;
    if !stream_exists && !options.may_create {
        return Err(KEY_REQUIRED);
    }
    // Repeated options can exceed the maximum argument count. Like Redis, check that only after the key.
    if option_arg_count > 3 {
        return Err(CommandError::InvalidOptions);
    }
    let start = if *start == b"$" { StreamHeader::aggregate(key).last_id } else { Id::parse(start, 0)? };
    if Group::find(key, name).is_some() {
        return Err(CommandError::text("BUSYGROUP Consumer Group name already exists"));
    }
    if !stream_exists {
        // Create an empty stream by storing its metadata (a `StreamHeader`) with default values.
        StreamHeader::update(key, key.primary_rank(), |_| {});
    }
    let mut group = Group::new(name);
    // Remove anything that remains of an earlier group with this name. If one side of a network partition
    // destroyed that group, the other side may have added pending entries to the group in the meantime.
    key.remove_all(group.elements(key).map(|element| element.id));
    group.set_start(key, start);
    group.entries_read = options.entries_read.min(Some(StreamHeader::aggregate(key).entries_added));
    group.write(key);
    Ok(Reply::Ok)
}

/// `XGROUP SETID key group id|$ [ENTRIESREAD count]`.
fn set_id(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [key_name, group, start, options @ ..] = args else { return Err(CommandError::InvalidOptions) };
    let (option_arg_count, options) = (options.len(), Options::parse(options, false)?);
    let mut group = find(key, key_name, group)?;
    // Reject a repeated option. Like Redis, do so only after the group has been found.
    if option_arg_count > 2 {
        return Err(CommandError::InvalidOptions);
    }
    let start =
        if *start == b"$" { StreamHeader::aggregate(key).last_id } else { Id::parse_bound(start, 0)? };
    group.set_start(key, start);
    group.entries_read = options.entries_read.min(Some(StreamHeader::aggregate(key).entries_added));
    group.write(key);
    Ok(Reply::Ok)
}

/// `XGROUP DESTROY key group`: returns whether the group existed.
fn destroy(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[_, group] = args else { return Err(CommandError::InvalidOptions) };
    if !stream_exists(key)? {
        return Err(KEY_REQUIRED);
    }
    let group = Group::find(key, group);
    if let Some(group) = &group {
        key.remove_scanned(group.elements(key))?;
    }
    Ok(Reply::flag(group.is_some()))
}

/// `XGROUP CREATECONSUMER key group consumer`: returns whether the consumer was created.
fn create_consumer(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[key_name, group, consumer] = args else { return Err(CommandError::InvalidOptions) };
    let group = find(key, key_name, group)?;
    check_group_or_consumer_name(consumer)?;
    let is_new = group.consumer(key, consumer).is_none();
    if is_new {
        let consumer = Consumer { name: consumer.to_vec(), seen_ms: key.now().0, active_ms: None };
        group.write_consumer(key, &consumer);
    }
    Ok(Reply::flag(is_new))
}

/// `XGROUP DELCONSUMER key group consumer`: deletes the consumer and its pending entries, and returns the
/// number of those entries.
fn delete_consumer(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[key_name, group, consumer] = args else { return Err(CommandError::InvalidOptions) };
    let group = find(key, key_name, group)?;
    if group.consumer(key, consumer).is_none() {
        return Ok(Reply::Integer(0));
    }
    let count = group.acknowledge_all(key, consumer)?;
    group.remove_consumer(key, consumer);
    Ok(Reply::count(count))
}

/// Looks up a group. Fails if the stream or the group does not exist.
fn find(key: &KeyView, key_name: &[u8], group: &[u8]) -> Result<Group, CommandError> {
    if !stream_exists(key)? {
        return Err(KEY_REQUIRED);
    }
    Group::find(key, group).ok_or_else(|| no_group_error(key_name, group))
}

pub(super) fn no_group_error(key_name: &[u8], group: &[u8]) -> CommandError {
    let (key_name, group) = (display_name(key_name), display_name(group));
    text_error(format!("NOGROUP No such consumer group '{group}' for key name '{key_name}'"))
}
