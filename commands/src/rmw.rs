//! Applies read-modify-writes (RMWs) to a key's record, as the key's primary does.
//!
//! Command handlers build RMWs, and an [`Rmw::Collection`] in turn names commands. To avoid a dependency
//! cycle, the `operation` module defines the RMWs, and this module adds the parts that need the command
//! table.

use std::collections::BTreeMap;

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::wire::Reader;
use gyre_storage::{Cell, ElementId, Hlc, KeyRef, Patch, Record, SpillSpace, UnixMillis, Version};

use crate::error::{CommandError, CommandResult};
use crate::key_view::{KeyView, datacenter_of};
use crate::range_reply::QueryReply;
use crate::table::find_collection_command;

pub use crate::operation::*;

/// An initial buffer capacity that is enough for most commands.
const TYPICAL_ARG_COUNT: usize = 16;

pub(crate) const UNKNOWN_COMMAND: CommandError =
    CommandError::text("ERR the key's primary does not support this command");

/// Limits the total size of the replies in one *group commit*: the waiting RMWs on a key that `apply_all`
/// combines into one row. Once the replies exceed this size, the remaining commands of the group are
/// rejected.
const GROUP_REPLY_BYTES_MAX: usize = 256 << 20;

const GROUP_REPLIES_TOO_LARGE: CommandError = CommandError::text(
    "OOM replies to concurrent commands on this key exceed 256 MiB: the command was not executed, retry it",
);

impl Rmw<'_> {
    /// The IDs of the elements that the RMW reads from a collection; `None` if it needs all elements.
    pub fn element_ids(&self) -> Option<Vec<ElementId>> {
        if let Some([first, second]) = self.chained() {
            // `second` needs either no elements or all of them, so it never adds IDs.
            return second.element_ids().and(first.element_ids());
        }
        match self {
            Rmw::Collection { commands } => element_ids(commands),
            Rmw::Set { get: false, .. } | Rmw::Delete | Rmw::DeleteIfVersion { .. } => Some(Vec::new()),
            _ => None,
        }
    }

    /// Whether the RMW may add data, and must therefore be rejected when the disk is full. Deletions are
    /// allowed even then.
    pub fn needs_space(&self) -> bool {
        if let Some(parts) = self.chained() {
            return parts.iter().any(Rmw::needs_space);
        }
        if let Rmw::Collection { commands } = self {
            return needs_space(commands);
        }
        !matches!(
            self,
            Rmw::GetDelete
                | Rmw::Delete
                | Rmw::DeleteIfVersion { .. }
                | Rmw::DeleteIfEqual { .. }
                | Rmw::DeleteSiblings { .. }
        )
    }
}

/// Computes the effect of `rmw` on a key whose newest record is `record`, at wall-clock time `now`.
///
/// `actor` is the ID of the actor that runs the RMW. An [`Rmw::Add`] updates that actor's counter cell.
///
/// # Panics
/// If `rmw` has a causal context. Use [`apply_in_context`] for such RMWs.
pub fn apply(rmw: &Rmw<'_>, record: &Record, now: UnixMillis, actor: u64) -> Result<RmwEffect, RmwError> {
    if let Some(parts) = rmw.chained() {
        return apply_chain(&parts, record, now, actor);
    }
    if !matches!(rmw, Rmw::Add { .. } | Rmw::Collection { .. }) {
        let mut effect = apply_single(rmw, record, now)?;
        // Writing the value again would undo a concurrent write or deletion in another datacenter.
        if matches!(rmw, Rmw::Expire { .. } | Rmw::Persist | Rmw::GetExpire { .. })
            && datacenter_of(actor).is_some()
            && !record.has_siblings()
            && let Some(NewRow { cell: Cell::Register, body: NewBody::Value(..), expiry }) = effect.row
        {
            let mut patch = Patch::default();
            patch.set_expiry(expiry);
            effect.row = Some(row_from_patch(patch));
        }
        return Ok(effect);
    }
    let (row, mut replies) = apply_all(std::slice::from_ref(rmw), record, now, actor);
    Ok(RmwEffect { row, reply: replies.pop().ok_or(RmwError::WrongType)??, sibling_count_alert: None })
}

/// Like [`apply`], but within a transaction. `EXPIRE` on an integer then stores the value and the expiry in
/// one register row, which is cheaper than a separate expiry row. Outside a transaction, such a row could
/// reach a replica late and undo increments that were acknowledged in the meantime. The rows of a transaction
/// never take effect after a later write, except in another datacenter.
pub fn apply_in_transaction(
    rmw: &Rmw<'_>,
    record: &Record,
    now: UnixMillis,
    actor: u64,
) -> Result<RmwEffect, RmwError> {
    let mut effect = apply(rmw, record, now, actor)?;
    if let (&Rmw::Expire { at, .. }, Some(row @ NewRow { cell: Cell::Patch, .. })) = (rmw, &mut effect.row)
        && record.elements().is_none()
        && datacenter_of(actor).is_none()
        && let Ok(number) = counter::current_value(record, now)
    {
        *row = NewRow::register(number.to_string().into_bytes(), record.encoding(now), Some(at), now);
    }
    Ok(effect)
}

/// Applies the parts of an [`Rmw::Chain`], and merges their rows.
fn apply_chain(
    [first, second]: &[Rmw<'_>; 2],
    record: &Record,
    now: UnixMillis,
    actor: u64,
) -> Result<RmwEffect, RmwError> {
    // A temporary version for the first row. It exceeds every stored version, so `second` sees that row.
    const UNCOMMITTED: Version = Version { hlc: Hlc(u64::MAX), node: u64::MAX };
    let (first_row, first_reply) = match apply(first, record, now, actor) {
        Ok(effect) if effect.reply.needs_offload() => return Ok(effect),
        Ok(RmwEffect { row, reply, .. }) => (row, Ok(reply)),
        Err(error) => (None, Err(error)),
    };
    let mut record = record.clone();
    if let Some(row) = &first_row {
        record.add(&row.to_row(KeyRef::at_position(0, b"", 0), UNCOMMITTED));
    }
    let RmwEffect { row: second_row, reply: RmwReply::Integer(count), .. } =
        apply(second, &record, now, actor)?
    else {
        unreachable!("an RMW that ends a chain replies with an integer")
    };
    let expiry = if let Rmw::Expire { at, .. } = *second { Some(at) } else { None };
    let row = match (first_row, second_row) {
        // The second row only changes the expiry.
        (Some(row), Some(NewRow { cell: Cell::Patch, .. })) => Some(match (row.cell, &row.body) {
            (Cell::Patch, NewBody::Value(patch, _)) => row_from_patch(Patch::with_expiry(patch, expiry)),
            (Cell::Register, _) => NewRow { expiry, ..row },
            _ => unreachable!("an increment does not start a chain"),
        }),
        // Any other second row is a register row, which supersedes the first row.
        (first_row, second_row) => second_row.or(first_row),
    };
    Ok(RmwEffect { row, reply: RmwReply::Chain(Box::new(first_reply), count), sibling_count_alert: None })
}

/// Like [`apply`], but applies `rmws` in order, and returns one combined row and the reply to each RMW. Each
/// RMW must be [allowed to follow](Rmw::may_be_followed_by) the previous one.
pub fn apply_all(
    rmws: &[Rmw<'_>],
    record: &Record,
    now: UnixMillis,
    actor: u64,
) -> (Option<NewRow>, Vec<Result<RmwReply, RmwError>>) {
    if let Some(Rmw::Add { .. }) = rmws.first() {
        let delta = |rmw: &Rmw<'_>| if let Rmw::Add { delta } = rmw { *delta } else { 0 };
        return counter::add_all(rmws.iter().map(delta), record, now, actor);
    }
    // For each RMW with a command that needs offloading, the index of that command.
    let mut offloaded_from = BTreeMap::new();
    'group: loop {
        let mut group = CommandGroup::new(elements::key_view(record, now, actor));
        // The group then writes only a tombstone, after which its commands can run again.
        group.rejects_changes = group.key_view.is_absent() && elements::is_large_and_expired(record, now);
        let mut replies = Vec::with_capacity(rmws.len());
        for (index, rmw) in rmws.iter().enumerate() {
            let Rmw::Collection { commands } = rmw else {
                replies.push(Err(RmwError::WrongType));
                continue;
            };
            match group.run(commands, offloaded_from.get(&index).copied()) {
                Ok(reply) => replies.push(Ok(reply)),
                Err(command_index) => {
                    offloaded_from.insert(index, command_index);
                    continue 'group;
                }
            }
        }
        return (elements::row_from_key_view(record, group.key_view, now), replies);
    }
}

/// The result of [`apply_offloaded`].
#[derive(Debug)]
pub struct OffloadedEffect {
    pub effect: RmwEffect,
    /// Follows the row of the effect.
    pub bulk_write: Option<BulkWrite>,
    /// Replaces the reply of the effect.
    pub long_reply: Option<QueryReply>,
}

/// Like [`apply`], for the `commands` of an [`Rmw::Collection`] that [needs offloading](RmwReply::needs_offload).
/// May block, and must be called within
/// [`with_page_reads`](gyre_storage::with_page_reads).
#[expect(clippy::missing_panics_doc, reason = "an offloaded view sets no limits")]
pub fn apply_offloaded(
    commands: &[u8],
    record: &Record,
    now: UnixMillis,
    actor: u64,
    space: &SpillSpace,
) -> OffloadedEffect {
    let mut group = CommandGroup::new(elements::key_view(record, now, actor).offloaded(space));
    group.key_view.defers_long_reply = true;
    let reply = group.run(commands, None).expect("the commands are offloaded");
    let long_reply = group.key_view.long_reply.take().map(QueryReply::Long);
    let bulk_write = group.key_view.bulk_change.take().map(|change| BulkWrite::modify(change.0, change.1));
    let row = elements::row_from_key_view(record, group.key_view, now);
    OffloadedEffect { effect: RmwEffect { row, reply, sibling_count_alert: None }, bulk_write, long_reply }
}

/// Converts the `commands` of an [`Rmw::Collection`] on `key` back to requests.
pub fn decode_requests(commands: &[u8], key: &[u8]) -> Vec<OwnedArgs> {
    let (mut decoder, mut requests) = (CommandDecoder::new(commands), Vec::new());
    while let Some([name, arguments @ ..]) = decoder.next() {
        requests.push(OwnedArgs::from_slices([&[*name, key], arguments].concat().into_iter()));
    }
    requests
}

/// Decodes a sequence of commands that [`put_command`] has encoded.
struct CommandDecoder<'a> {
    remaining: &'a [u8],
    /// The name and arguments of the current command.
    args: Vec<&'a [u8]>,
}

impl<'a> CommandDecoder<'a> {
    fn new(bytes: &'a [u8]) -> CommandDecoder<'a> {
        CommandDecoder { remaining: bytes, args: Vec::with_capacity(TYPICAL_ARG_COUNT) }
    }

    /// The name and arguments of the next command. If the remaining bytes are malformed, returns an empty
    /// command, which the caller rejects as unknown. All later calls then return `None`.
    fn next(&mut self) -> Option<&[&'a [u8]]> {
        if self.remaining.is_empty() {
            return None;
        }
        self.args.clear();
        if self.decode_command().is_none() {
            self.args.clear();
            self.remaining = &[];
        }
        Some(&self.args)
    }

    fn decode_command(&mut self) -> Option<()> {
        let mut reader = Reader::new(self.remaining);
        for _ in 0..reader.varint().ok()? {
            self.args.push(reader.length_prefixed().ok()?);
        }
        self.remaining = reader.take_remaining();
        Some(())
    }
}

/// Whether any of the commands encoded in `bytes` may add data.
fn needs_space(bytes: &[u8]) -> bool {
    let mut commands = CommandDecoder::new(bytes);
    while let Some(args) = commands.next() {
        if args
            .first()
            .and_then(|name| find_collection_command(name))
            .is_some_and(|command| command.may_add_data)
        {
            return true;
        }
    }
    false
}

/// The IDs of all elements that the commands access; `None` if any command needs the whole collection.
fn element_ids(bytes: &[u8]) -> Option<Vec<ElementId>> {
    let (mut element_ids, mut commands) = (Vec::new(), CommandDecoder::new(bytes));
    while let Some(args) = commands.next() {
        let (name, arguments) = args.split_first()?;
        element_ids.extend(find_collection_command(name)?.elements.named_ids(arguments)?);
    }
    Some(element_ids)
}

/// The collection commands of one group commit, which share a view.
struct CommandGroup {
    key_view: KeyView,
    /// The total size of the replies so far.
    reply_bytes: usize,
    /// Whether every command that changes the key needs offloading.
    rejects_changes: bool,
}

impl CommandGroup {
    fn new(key_view: KeyView) -> CommandGroup {
        CommandGroup { key_view, reply_bytes: 0, rejects_changes: false }
    }

    /// Runs the commands encoded in `bytes`, in order, up to the index `offloaded_from`. A rejected command changes
    /// nothing. If a further command needs offloading, returns its index, and the group must be discarded.
    fn run(&mut self, bytes: &[u8], offloaded_from: Option<usize>) -> Result<RmwReply, usize> {
        let (mut replies, mut commands) = (Vec::new(), CommandDecoder::new(bytes));
        while let Some(args) = commands.next() {
            let reply = if offloaded_from.is_some_and(|index| index <= replies.len()) {
                Err(CommandError::NeedsOffload)
            } else if self.reply_bytes > GROUP_REPLY_BYTES_MAX {
                Err(GROUP_REPLIES_TOO_LARGE)
            } else {
                let reply = run_one(args, &mut self.key_view);
                if matches!(reply, Err(CommandError::NeedsOffload))
                    || self.rejects_changes && self.key_view.has_changes()
                {
                    return Err(replies.len());
                }
                reply
            };
            self.reply_bytes += reply.as_ref().map_or(0, Reply::memory_bytes);
            replies.push(reply);
        }
        self.key_view.defers_long_reply = false;
        Ok(RmwReply::Replies(replies))
    }
}

fn run_one(args: &[&[u8]], key_view: &mut KeyView) -> CommandResult {
    let lookup =
        args.split_first().and_then(|(name, arguments)| Some((find_collection_command(name)?, arguments)));
    let (command, arguments) = lookup.ok_or(UNKNOWN_COMMAND)?;
    let reply = (command.run)(key_view, arguments);
    if matches!(reply, Ok(_) | Err(CommandError::LongReply)) {
        key_view.finish_command();
    }
    reply
}
