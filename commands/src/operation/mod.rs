//! Read-modify-writes (RMWs): commands that must read a key before they write it.
//!
//! A key's primary runs the key's RMWs one at a time. For each RMW, it reads the key's record and calls
//! `apply`, a pure function that returns the reply and the row to write, if any. The caller assigns the
//! row's version, which must be greater than every version in the record.
//!
//! A key consists of independently versioned *cells*. Its *register* is the cell that holds a string value or
//! a tombstone. An *actor* is the identity under which a node writes.
//!
//! An increment writes the [`Cell::Counter`] of the actor that runs it. That cell holds the sum of the
//! actor's increments. The key's value is the register's value plus the sums of all actors
//! ([`Record::view`]). Other writes of a string value normally store a new register row, which supersedes the
//! counter cells.
//!
//! *Siblings* are concurrent values of a key, and a *causal context* identifies those that a client has seen.
//! An RMW with a causal context writes the [`Cell::Siblings`] of the actor that runs it. All other RMWs treat
//! the newest sibling as the key's value and write a register row, which replaces all siblings.

pub mod bitfield;
mod bulk;
pub mod context;
pub(crate) mod counter;
mod edit;
pub(crate) mod elements;
pub(crate) mod expiry;
pub mod limits;
pub(crate) mod reply_codec;
mod set;
mod siblings;
#[cfg(test)]
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::needless_pass_by_value,
    reason = "the model uses small numbers"
)]
mod tests;
mod wire;

use std::borrow::Cow;
use std::sync::Arc;

use gyre_storage::siblings::Dot;
use gyre_storage::{Body, Cell, KeyRef, Patch, Record, Row, StringEncoding, UnixMillis, Version};

use edit::StringEditor;

use crate::error::{CommandError, CommandResult};

pub use crate::error::RmwError;
pub use bulk::BulkWrite;
pub use elements::{has_expired_elements, key_view, put_command};
pub use siblings::{
    ACTORS_REBASE_THRESHOLD, SIBLING_BYTES_MAX, SIBLINGS_MAX, SIBLINGS_TOTAL_BYTES_MAX,
    SIBLINGS_WARN_THRESHOLD,
};

/// The maximum length of a string that an RMW builds, regardless of `proto-max-bulk-len`.
pub const STRING_BYTES_MAX: u64 = 2 << 30;

/// The condition under which a SET writes the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::FromRepr)]
pub enum SetCondition {
    /// Unconditionally.
    #[default]
    Always,
    /// Only if the key does not exist.
    Nx,
    /// Only if the key exists.
    Xx,
}

/// The effect of a write on the key's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpiryChange {
    /// The expiry is unchanged.
    Keep,
    /// The key no longer expires.
    #[default]
    Clear,
    /// The key expires at this time. A time in the past deletes the key.
    At(UnixMillis),
}

impl ExpiryChange {
    /// The expiry that a key has after this change, if its expiry was `current` before.
    pub(crate) fn apply(self, current: Option<UnixMillis>) -> Option<UnixMillis> {
        match self {
            ExpiryChange::Keep => current,
            ExpiryChange::Clear => None,
            ExpiryChange::At(at) => Some(at),
        }
    }
}

/// The condition under which an EXPIRE changes the key's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::FromRepr)]
pub enum ExpireCondition {
    /// Unconditionally.
    #[default]
    Always,
    /// Only if the key has no expiry.
    Nx,
    /// Only if the key has an expiry.
    Xx,
    /// Only if the new expiry is later than the current one. A key without an expiry counts as expiring
    /// infinitely late, so it never meets this condition, and `XX GT` means the same as `GT`.
    Gt,
    /// Only if the new expiry is earlier. A key without an expiry always meets this condition.
    Lt,
    /// `XX LT`: only if there is an expiry and the new one is earlier.
    XxLt,
}

/// A read-modify-write of one key. It borrows its arguments; [`Rmw::encode`] produces an owned copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rmw<'a> {
    /// SETNX, GETSET, and SET with one of the options NX, XX, GET or KEEPTTL. COPY, BITOP and similar
    /// commands also use this RMW to write their destination key. If `get` is set, replies with the old
    /// value. Otherwise replies with `Done` if `condition` holds, and with `Nil` if it does not.
    Set {
        value: &'a [u8],
        /// The encoding that `OBJECT ENCODING` reports, if it cannot be inferred from the value.
        encoding: Option<StringEncoding>,
        condition: SetCondition,
        expiry: ExpiryChange,
        get: bool,
    },
    /// Sets the key if it exists and none of its rows is newer than `version`. Replies with `Done` if it set
    /// the key, and otherwise with `Nil`.
    SetIfVersion {
        /// The [`Record::newest_version`] of the record that the caller read.
        version: Version,
        value: &'a [u8],
        expiry: Option<UnixMillis>,
    },
    /// GETDEL: deletes the key and replies with its value.
    GetDelete,
    /// GETEX: changes the expiry and replies with the value.
    GetExpire { expiry: ExpiryChange },
    /// APPEND: replies with the new length.
    Append {
        value: &'a [u8],
        /// The maximum resulting length: `proto-max-bulk-len` on the node that received the command.
        bytes_max: u64,
    },
    /// SETRANGE: overwrites from `offset`, padding with zero bytes. Replies with the new length.
    SetRange {
        /// The start position, in bytes.
        offset: u64,
        value: &'a [u8],
        /// The maximum resulting length: `proto-max-bulk-len` on the node that received the command.
        bytes_max: u64,
    },
    /// SETBIT: replies with the old bit.
    SetBit {
        /// The bit index, counted from the most significant bit of the first byte. The caller checks that the
        /// index is in range.
        offset: u64,
        /// The bit's new value.
        bit: bool,
    },
    /// BITFIELD with at least one write. Replies with an array of one value per subcommand.
    BitField {
        /// The subcommands, each encoded as a [`BitSubcommand`](bitfield::BitSubcommand), concatenated.
        subcommands: &'a [u8],
    },
    /// INCR, DECR, INCRBY and DECRBY: replies with the new value.
    Add { delta: i64 },
    /// INCRBYFLOAT: replies with the new value as text.
    AddFloat {
        /// The increment, as decimal text.
        delta: &'a [u8],
    },
    /// DEL and UNLINK: replies with 1 if the key existed, and otherwise with 0.
    Delete,
    /// Deletes the key if none of its rows is newer than `version`. For a large collection that is not
    /// cached, the rows of the individual elements are not checked. Replies with 1 if it deleted the key, or
    /// else 0.
    DeleteIfVersion {
        /// The [`Record::newest_version`] of the record that the caller read.
        version: Version,
    },
    /// Deletes the key if its value equals `value`. Replies with 1 if it deleted the key, or else 0.
    DeleteIfEqual { value: &'a [u8] },
    /// EXPIRE and its variants: replies with 1 if it set the expiry, or else 0. A past time deletes the key.
    Expire { at: UnixMillis, condition: ExpireCondition },
    /// PERSIST: replies with 1 if it removed an expiry, or else 0.
    Persist,
    /// A sequence of commands on a collection. Replies with [`RmwReply::Replies`].
    Collection {
        /// The commands, each encoded by [`put_command`].
        commands: &'a [u8],
    },
    /// Two encoded RMWs that run in order and write one row, so that pipelined commands on one key, such as
    /// `HSET` and `EXPIRE`, take one round trip. `first` must satisfy [`Rmw::may_start_chain`], and `second`
    /// must satisfy [`Rmw::may_end_chain`]. Replies with [`RmwReply::Chain`].
    Chain { first: &'a [u8], second: &'a [u8] },
    /// VC.SET: writes a value that replaces the siblings that the context *covers*, that is, the siblings
    /// that the client has seen. Replies with `Done`.
    SetSibling {
        /// An encoded [`CausalContext`](context::CausalContext).
        context: &'a [u8],
        value: &'a [u8],
        /// The new value's expiry. If it is in the past, the covered siblings are deleted and no value is
        /// added.
        expiry: Option<UnixMillis>,
    },
    /// VC.DEL: deletes the siblings that the context covers, and replies with how many it deleted.
    DeleteSiblings {
        /// An encoded [`CausalContext`](context::CausalContext).
        context: &'a [u8],
    },
}

impl<'a> Rmw<'a> {
    /// A `SET` that replaces the key's expiry with `expiry`, and does not return the old value.
    pub fn set(value: &'a [u8], condition: SetCondition, expiry: Option<UnixMillis>) -> Rmw<'a> {
        let expiry = expiry.map_or(ExpiryChange::Clear, ExpiryChange::At);
        Rmw::Set { value, encoding: None, condition, expiry, get: false }
    }

    /// Whether the RMW can be the first part of an [`Rmw::Chain`]. Its row must be able to carry an expiry,
    /// which counter cells and sibling cells cannot.
    pub fn may_start_chain(&self) -> bool {
        !matches!(self, Rmw::Add { .. } | Rmw::Chain { .. }) && !self.has_causal_context()
    }

    /// Whether the RMW can be the second part of an [`Rmw::Chain`], whose row is merged with that of the
    /// first.
    pub fn may_end_chain(&self) -> bool {
        matches!(self, Rmw::Expire { .. } | Rmw::Persist | Rmw::Delete)
    }

    /// The two parts of an [`Rmw::Chain`]; `None` for any other RMW.
    pub fn chained(&self) -> Option<[Rmw<'a>; 2]> {
        let Rmw::Chain { first, second } = *self else { return None };
        Some([first, second].map(|part| Rmw::decode(part).expect("a chain holds valid RMWs")))
    }

    /// Whether `next` may follow this RMW in one *group commit*, in which the primary combines several
    /// waiting RMWs on a key into one row (`apply_all`).
    pub fn may_be_followed_by(&self, next: &Rmw<'_>) -> bool {
        matches!(
            (self, next),
            (Rmw::Add { .. }, Rmw::Add { .. }) | (Rmw::Collection { .. }, Rmw::Collection { .. })
        )
    }

    /// Whether the reply contains the key's previous value, if it had one.
    pub fn returns_old_value(&self) -> bool {
        matches!(self, Rmw::Set { get: true, .. } | Rmw::GetDelete | Rmw::GetExpire { .. })
    }

    /// The RMW that writes the same row as one that [returns the old value](Rmw::returns_old_value).
    pub(crate) fn without_old_value(self) -> Rmw<'a> {
        match self {
            Rmw::Set { value, encoding, condition, expiry, .. } => {
                Rmw::Set { value, encoding, condition, expiry, get: false }
            }
            Rmw::GetDelete => Rmw::Delete,
            Rmw::GetExpire { expiry: ExpiryChange::At(at) } => {
                Rmw::Expire { at, condition: ExpireCondition::default() }
            }
            Rmw::GetExpire { expiry: ExpiryChange::Clear } => Rmw::Persist,
            _ => unreachable!("no other write returns the old value"),
        }
    }

    /// Whether the RMW reads the key's value, and not only its existence and expiry.
    pub fn needs_value(&self) -> bool {
        if let Some(parts) = self.chained() {
            return parts.iter().any(Rmw::needs_value);
        }
        !matches!(
            self,
            Rmw::Set { get: false, .. }
                | Rmw::SetIfVersion { .. }
                | Rmw::Delete
                | Rmw::DeleteIfVersion { .. }
        )
    }

    /// Whether the RMW has a causal context, and therefore writes the actor's sibling cell.
    pub fn has_causal_context(&self) -> bool {
        matches!(self, Rmw::SetSibling { .. } | Rmw::DeleteSiblings { .. })
    }

    /// The length in bytes of the RMW's payload: the value that it writes, or its encoded commands or
    /// subcommands. Returns 0 for an RMW without a payload.
    pub fn payload_len(&self) -> usize {
        match self {
            Rmw::Set { value, .. }
            | Rmw::SetIfVersion { value, .. }
            | Rmw::Append { value, .. }
            | Rmw::SetRange { value, .. }
            | Rmw::SetSibling { value, .. } => value.len(),
            Rmw::Collection { commands: encoded } | Rmw::Chain { first: encoded, .. } => encoded.len(),
            Rmw::BitField { subcommands } => subcommands.len(),
            _ => 0,
        }
    }
}

/// The reply to a read-modify-write.
#[derive(Clone, Debug, PartialEq)]
pub enum RmwReply {
    /// The write succeeded.
    Done,
    /// The condition did not hold, or the key had no value.
    Nil,
    /// A count, a length, a bit, or a counter's value.
    Integer(i64),
    /// A string value.
    Bytes(Vec<u8>),
    /// The reply or error of each command on a collection. For BITFIELD, this holds a single array reply.
    Replies(Vec<CommandResult>),
    /// The result of the first RMW of a chain, and the integer reply of the second.
    Chain(Box<Result<RmwReply, RmwError>>, i64),
}

/// The body of a row to be written. Unlike [`Body`], it owns its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewBody {
    /// See [`Body::Tombstone`].
    Tombstone,
    /// See [`Body::string`].
    Value(Arc<Vec<u8>>, Option<StringEncoding>),
    /// See [`Body::Counter`].
    Counter {
        /// The version of the register that the sum is added to.
        base: Version,
        /// The sum of all increments that the actor has made since that register was written.
        sum: i64,
    },
    /// See [`Body::Siblings`].
    Siblings {
        /// The version of the register that the sibling set is based on.
        base: Version,
        /// The encoded sibling set.
        set: Vec<u8>,
    },
}

/// A row to be written. The caller supplies its key and version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRow {
    pub cell: Cell,
    pub body: NewBody,
    pub expiry: Option<UnixMillis>,
}

impl NewRow {
    /// A register row that holds `value`, or a tombstone if `expiry` has passed at `now`.
    pub(crate) fn register(
        value: Vec<u8>,
        encoding: Option<StringEncoding>,
        expiry: Option<UnixMillis>,
        now: UnixMillis,
    ) -> NewRow {
        if expiry.is_some_and(|at| at <= now) {
            return NewRow::tombstone();
        }
        NewRow { cell: Cell::Register, body: NewBody::Value(Arc::new(value), encoding), expiry }
    }

    /// The row that deletes the key.
    pub fn tombstone() -> NewRow {
        NewRow { cell: Cell::Register, body: NewBody::Tombstone, expiry: None }
    }

    /// Builds the complete row for `key` and `version`.
    pub fn to_row<'a>(&'a self, key: KeyRef<'a>, version: Version) -> Row<'a> {
        let body = match &self.body {
            NewBody::Tombstone => Body::Tombstone,
            NewBody::Value(value, encoding) => Body::string(value, *encoding),
            NewBody::Counter { base, sum } => Body::Counter { base: *base, sum: *sum },
            NewBody::Siblings { base, set } => Body::Siblings { base: *base, set },
        };
        Row { key, cell: self.cell, version, expiry: self.expiry, body }
    }
}

/// The result of applying a read-modify-write.
#[derive(Clone, Debug, PartialEq)]
pub struct RmwEffect {
    /// The row to write, or `None` when nothing changes.
    pub row: Option<NewRow>,
    /// The reply to send once the row is written.
    pub reply: RmwReply,
    /// A warning for the operator, if the key has many siblings.
    pub sibling_count_alert: Option<SiblingAlert>,
}

/// An alert that a key has many siblings, because the clients that write it do not merge them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiblingAlert {
    /// The key has at least [`SIBLINGS_WARN_THRESHOLD`] siblings.
    Many { sibling_count: usize },
    /// The number of siblings reached [`SIBLINGS_MAX`], or their total size exceeded
    /// [`SIBLINGS_TOTAL_BYTES_MAX`], so only the newest sibling was kept.
    OnlyNewestKept {
        /// The number of siblings dropped.
        dropped_count: usize,
    },
}

impl RmwEffect {
    /// Returns the effect unchanged, or an error if writing its row to `key` would exceed the [`limits`].
    pub fn check_limits(self, key: KeyRef<'_>) -> Result<RmwEffect, RmwError> {
        self.row.as_ref().map_or(Ok(0), |row| limits::check_row(key, row))?;
        Ok(self)
    }

    fn reply_only(reply: RmwReply) -> RmwEffect {
        RmwEffect { row: None, reply, sibling_count_alert: None }
    }

    fn write(row: NewRow, reply: RmwReply) -> RmwEffect {
        RmwEffect { row: Some(row), reply, sibling_count_alert: None }
    }
}

/// Like `apply`, for an RMW that [has a causal context](Rmw::has_causal_context).
///
/// `dot` identifies the write. It holds the ID of the actor that runs the RMW, and the timestamp of the new
/// row's version. That version must be greater than [`newest_version_in_context`] and than every version that
/// this node has assigned. `record` must contain the newest row of the actor's own cell.
///
/// # Panics
/// If `rmw` has no context.
pub fn apply_in_context(
    rmw: &Rmw<'_>,
    record: &Record,
    now: UnixMillis,
    dot: Dot,
) -> Result<RmwEffect, RmwError> {
    if record.collection_kind(now).is_some() {
        return Err(RmwError::WrongType);
    }
    match *rmw {
        Rmw::SetSibling { context, value, expiry } => siblings::set(record, now, dot, context, value, expiry),
        Rmw::DeleteSiblings { context } => siblings::delete(record, now, dot, context),
        _ => unreachable!("only RMWs with a context write a sibling cell"),
    }
}

/// The greatest version in `record` or in the RMW's causal context. The new row's version must exceed it.
///
/// # Errors
/// [`RmwError::BadContext`] if the context cannot be decoded.
pub fn newest_version_in_context(rmw: &Rmw<'_>, record: &Record) -> Result<Version, RmwError> {
    let (Rmw::SetSibling { context, .. } | Rmw::DeleteSiblings { context }) = rmw else {
        return Ok(record.newest_version());
    };
    siblings::newest_version_in_record_or_context(record, context)
}

/// The string value of a live key, with its encoding and expiry. If the key is a counter, `value` is its
/// total as decimal text.
struct LiveValue<'a> {
    value: Cow<'a, [u8]>,
    encoding: Option<StringEncoding>,
    expiry: Option<UnixMillis>,
    /// Whether the key has siblings. If so, `value` is the newest of them.
    has_siblings: bool,
}

impl<'a> LiveValue<'a> {
    fn from_record(record: &'a Record, now: UnixMillis) -> Option<LiveValue<'a>> {
        // A collection has no text. The `elements` module handles collections.
        let value = record.view(now)?.text()?;
        let (encoding, expiry) = (record.encoding(now), record.expiry(now));
        Some(LiveValue { value, encoding, expiry, has_siblings: record.has_siblings() })
    }

    /// Like [`LiveValue::from_record`], with an empty value. This also works on a projection that omits the elements
    /// of a long string or a HyperLogLog, and reads none of their pages.
    fn without_value(record: &Record, now: UnixMillis) -> Option<LiveValue<'a>> {
        let (expiry, has_siblings) = (record.expiry(now), record.has_siblings());
        record.is_live(now).then_some(LiveValue {
            value: Cow::Borrowed(&[]),
            encoding: None,
            expiry,
            has_siblings,
        })
    }

    /// A register row that holds `value`. The row keeps the expiry of `live_value`, if the key exists.
    fn row_with_value(
        live_value: Option<&LiveValue<'_>>,
        value: Vec<u8>,
        encoding: Option<StringEncoding>,
        now: UnixMillis,
    ) -> NewRow {
        NewRow::register(value, encoding, live_value.and_then(|live_value| live_value.expiry), now)
    }
}

/// A string length as a reply. Strings have at most [`STRING_BYTES_MAX`] bytes, so the length always fits.
fn length_reply(bytes: usize) -> RmwReply {
    RmwReply::Integer(i64::try_from(bytes).unwrap_or(i64::MAX))
}

/// The reply of an RMW does not hold a longer string of a paged record. The command must instead read the string in a
/// transaction, which sends it in pieces.
const OLD_VALUE_BYTES_MAX: usize = 1 << 20;

/// The part of [`apply`](crate::rmw::apply) for the RMWs that cannot be part of a group commit.
pub(crate) fn apply_single(rmw: &Rmw<'_>, record: &Record, now: UnixMillis) -> Result<RmwEffect, RmwError> {
    let changes_expiry = matches!(rmw, Rmw::Expire { .. } | Rmw::Persist);
    let is_long = || record.text(now).is_some_and(|text| text.len() > expiry::EXPIRY_REWRITE_BYTES_MAX);
    // A long string's expiry is stored in a separate row, like a collection's, to avoid rewriting the value.
    if record.collection_kind(now).is_some() || changes_expiry && is_long() {
        return elements::apply(rmw, record, now);
    }
    let is_streamed = || record.text(now).is_some_and(|text| text.len() > OLD_VALUE_BYTES_MAX);
    if rmw.returns_old_value() && record.has_chunks() && is_streamed() {
        return Ok(RmwEffect::reply_only(RmwReply::Replies(vec![Err(CommandError::NeedsOffload)])));
    }
    let editor = || StringEditor::new(record, now);
    let live_value = || LiveValue::from_record(record, now);
    match *rmw {
        Rmw::Append { value, bytes_max } => edit::append(&editor().always_writing(), value, bytes_max),
        Rmw::SetRange { offset, value, bytes_max } => {
            edit::set_range(&editor().always_writing(), offset, value, bytes_max)
        }
        Rmw::SetBit { offset, bit } => edit::set_bit(&editor(), offset, bit),
        Rmw::BitField { subcommands } => {
            bitfield::run(editor(), &bitfield::decode_subcommands(subcommands).unwrap_or_default())
        }
        Rmw::Set { value, encoding, condition, expiry, get } => {
            let old_value = match () {
                () if get => live_value(),
                () if condition == SetCondition::Always && expiry != ExpiryChange::Keep => None,
                () => LiveValue::without_value(record, now),
            };
            Ok(set::set(old_value.as_ref(), now, (value, encoding), condition, expiry, get))
        }
        Rmw::SetIfVersion { version, value, expiry } => {
            let is_unchanged = record.is_live(now) && record.newest_version() <= version;
            Ok(set::set_if(is_unchanged, now, value, expiry))
        }
        Rmw::GetDelete => Ok(set::get_delete(live_value())),
        Rmw::GetExpire { expiry } => Ok(expiry::getex(live_value(), now, expiry)),
        Rmw::Add { .. } | Rmw::Chain { .. } | Rmw::Collection { .. } => {
            unreachable!("handled by `rmw::apply`")
        }
        Rmw::SetSibling { .. } | Rmw::DeleteSiblings { .. } => {
            unreachable!("an RMW with a context must use apply_in_context")
        }
        Rmw::AddFloat { delta } => counter::add_float(record, now, delta),
        Rmw::Delete => Ok(set::delete_if(record.is_live(now))),
        Rmw::DeleteIfVersion { version } => {
            Ok(set::delete_if(record.is_live(now) && record.newest_version() <= version))
        }
        Rmw::DeleteIfEqual { value } => {
            Ok(set::delete_if(live_value().is_some_and(|live_value| live_value.value.as_ref() == value)))
        }
        Rmw::Expire { at, condition } => Ok(expiry::expire(live_value(), now, at, condition)),
        Rmw::Persist => Ok(expiry::persist(live_value(), now)),
    }
}

/// Wraps `patch`, a set of element updates, in one row, so that the updates are replicated atomically.
pub(crate) fn row_from_patch(patch: Patch) -> NewRow {
    NewRow { cell: Cell::Patch, body: NewBody::Value(patch.into_bytes().into(), None), expiry: None }
}
