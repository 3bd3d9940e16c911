//! Read-modify-writes: commands that must read a key before they write it.
//!
//! Such a command is forwarded to the key's first live replica, which serialises per key, reads the newest record
//! and calls [`apply`]. That is a pure function: it answers the row to write (if any) and the reply. The caller
//! stamps the row's version, which must be greater than every version in the record it read.
//!
//! Counters: while a key is only added to, each actor keeps its own [`Cell::Counter`] and the value is register
//! plus sums ([`Record::view`]). Every other change of such a key materialises the value in a new register row,
//! whose version voids the counters of the old one.
//!
//! Siblings: changes with a context write the actor's own [`Cell::Siblings`]. All others see the newest sibling as the
//! key's value and write a register row, which replaces all siblings.

pub mod bitfield;
pub mod context;
mod counter;
mod edit;
mod elements;
mod expiry;
pub mod limits;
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

use gyre_collections::{CollectionError, CollectionReply};
use gyre_storage::siblings::Dot;
use gyre_storage::{
    Body, Cell, EMBSTR_BYTES_MAX, ElementId, KeyRef, Record, Row, StringEncoding, UnixMillis, ValueView,
    Version,
};

use edit::StringEditor;
pub use elements::{put_command, write_set};
pub use siblings::{
    ACTORS_REBASE_THRESHOLD, SIBLING_BYTES_MAX, SIBLINGS_BYTES_MAX, SIBLINGS_MAX, SIBLINGS_WARN_THRESHOLD,
};
pub use wire::MalformedRmw;

/// The longest string a read-modify-write may build, whatever `proto-max-bulk-len` allows.
pub const STRING_BYTES_MAX: u64 = 2 << 30;

/// Whether a SET depends on the key's existence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SetCondition {
    /// In any case.
    #[default]
    Always,
    /// Only if the key does not exist.
    Nx,
    /// Only if the key exists.
    Xx,
}

/// What a write does to the key's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpiryChange {
    /// It stays as it is.
    Keep,
    /// The key no longer expires.
    #[default]
    Clear,
    /// The key expires then. A time that has passed deletes the key.
    At(UnixMillis),
}

/// Whether an EXPIRE depends on the present expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpireCondition {
    /// In any case.
    #[default]
    Always,
    /// Only if the key has no expiry.
    Nx,
    /// Only if the key has an expiry.
    Xx,
    /// Only to a later time; no expiry counts as the end of time. (`XX GT` is the same.)
    Gt,
    /// Only to an earlier time; no expiry counts as the end of time.
    Lt,
    /// `XX LT`: only if there is an expiry and the new one is earlier.
    XxLt,
}

/// A change of one key that depends on what is there. Borrows its bytes; see [`Rmw::encode`] for an owned form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rmw<'a> {
    /// SET with NX, XX, GET or KEEPTTL, SETNX, GETSET; what COPY and its kin and BITOP write. Replies the old value with
    /// `get`, else `Done` or `Nil`.
    Set {
        value: &'a [u8],
        /// Its form, where it is no fresh value.
        form: Option<StringEncoding>,
        /// When to write at all.
        condition: SetCondition,
        /// The new expiry.
        expiry: ExpiryChange,
        /// Whether to reply the old value.
        get: bool,
    },
    /// Sets if the key exists and no row of it is newer than `version`. Replies `Done` or `Nil`.
    SetIfVersion {
        /// [`Record::newest_version`] of the record the caller read.
        version: Version,
        value: &'a [u8],
        expiry: Option<UnixMillis>,
    },
    /// GETDEL: replies the value and deletes.
    GetDelete,
    /// GETEX: replies the value and changes the expiry.
    GetExpire {
        /// The new expiry.
        expiry: ExpiryChange,
    },
    /// APPEND: replies the new length.
    Append {
        value: &'a [u8],
        /// How long the string may become: `proto-max-bulk-len` where it was asked for.
        bytes_max: u64,
    },
    /// SETRANGE: overwrites from `offset` on, padding with zero bytes. Replies the new length.
    SetRange {
        /// Where to write, in bytes.
        offset: u64,
        value: &'a [u8],
        /// How long the string may become: `proto-max-bulk-len` where it was asked for.
        bytes_max: u64,
    },
    /// SETBIT: replies the old bit.
    SetBit {
        /// Which bit, counted from the most significant bit of the first byte. The caller checks its range.
        offset: u64,
        /// Its new value.
        bit: bool,
    },
    /// BITFIELD, where it writes. Replies an [`CollectionReply`] with one value for each step.
    BitField {
        /// The binary form of each [`BitStep`](bitfield::BitStep), one after the other.
        steps: &'a [u8],
    },
    /// INCR, DECR, INCRBY, DECRBY: replies the new value.
    Add { delta: i64 },
    /// INCRBYFLOAT: replies the new value as text.
    AddFloat {
        /// What to add, as decimal text.
        delta: &'a [u8],
    },
    /// DEL, UNLINK: replies 1 if the key existed, else 0.
    Delete,
    /// Deletes if no row of the key is newer than `version`; of a large collection that is not in memory, no row that concerns all
    /// of it. Replies 1 or 0; 0 also when the key is gone.
    DeleteIfVersion {
        /// [`Record::newest_version`] of the record the caller read.
        version: Version,
    },
    /// Deletes if the value is `value`: how MSETNX takes back what it wrote. Replies 1 or 0.
    DeleteIfEqual {
        /// The value that may be deleted.
        value: &'a [u8],
    },
    /// EXPIRE and its kin: replies 1 if the expiry was set (or the key deleted, by a time that has passed), else 0.
    Expire {
        /// The new expiry.
        at: UnixMillis,
        /// When to set it.
        condition: ExpireCondition,
    },
    /// PERSIST: replies 1 if an expiry was removed, else 0.
    Persist,
    /// Commands on a collection, one after the other. Replies `Replies`.
    Collection {
        /// As [`put_command`] has them.
        commands: &'a [u8],
    },
    /// VC.SET: a value in place of those that the context has seen. Replies `Done`.
    SetSibling {
        /// The binary form of a [`CausalContext`](context::CausalContext).
        context: &'a [u8],
        value: &'a [u8],
        /// When it expires. A time that has passed deletes what the context has seen.
        expiry: Option<UnixMillis>,
    },
    /// VC.DEL: deletes the values that the context has seen. Replies how many there were.
    DeleteSiblings {
        /// The binary form of a [`CausalContext`](context::CausalContext).
        context: &'a [u8],
    },
}

impl Rmw<'_> {
    /// Whether [`apply_all`] takes `next` after it.
    pub fn may_be_followed_by(&self, next: &Rmw<'_>) -> bool {
        matches!(
            (self, next),
            (Rmw::Add { .. }, Rmw::Add { .. }) | (Rmw::Collection { .. }, Rmw::Collection { .. })
        )
    }

    /// Whether it replies the value that was there, if any.
    pub fn returns_old_value(&self) -> bool {
        matches!(self, Rmw::Set { get: true, .. } | Rmw::GetDelete | Rmw::GetExpire { .. })
    }

    /// Whether it looks at the value that was there, and not only at whether there was one and when it expires.
    pub fn needs_value(&self) -> bool {
        !matches!(
            self,
            Rmw::Set { get: false, .. }
                | Rmw::SetIfVersion { .. }
                | Rmw::Delete
                | Rmw::DeleteIfVersion { .. }
        )
    }

    /// The places of all elements that it looks at, if it is done on a collection; `None` if it needs all of the key.
    pub fn element_ids(&self) -> Option<Vec<ElementId>> {
        match self {
            Rmw::Collection { commands } => elements::element_ids(commands),
            Rmw::Set { get: false, .. } | Rmw::Delete | Rmw::DeleteIfVersion { .. } => Some(Vec::new()),
            _ => None,
        }
    }

    /// Whether it writes into the actor's sibling cell.
    pub fn has_context(&self) -> bool {
        matches!(self, Rmw::SetSibling { .. } | Rmw::DeleteSiblings { .. })
    }

    /// How long the value is that it brings; 0 without one.
    pub fn value_len(&self) -> usize {
        match self {
            Rmw::Set { value, .. }
            | Rmw::SetIfVersion { value, .. }
            | Rmw::Append { value, .. }
            | Rmw::SetRange { value, .. }
            | Rmw::SetSibling { value, .. } => value.len(),
            Rmw::Collection { commands } => commands.len(),
            Rmw::BitField { steps } => steps.len(),
            _ => 0,
        }
    }

    /// Whether it may write a value: all that deletes is done on a full disk, too.
    pub fn needs_space(&self) -> bool {
        if let Rmw::Collection { commands } = self {
            return elements::needs_space(commands);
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

/// What a read-modify-write answers.
#[derive(Clone, Debug, PartialEq)]
pub enum RmwReply {
    /// It was done; nothing more to say.
    Done,
    /// Its condition did not hold, or there was no value.
    Nil,
    /// A number: a count, a length, a bit, a counter's value.
    Integer(i64),
    /// A value.
    Bytes(Vec<u8>),
    /// What each of several commands on a collection answers, or why it is refused.
    Replies(Vec<Result<CollectionReply, CollectionError>>),
}

/// Why a read-modify-write was refused: what it read does not allow it. Displays as Redis's error text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RmwError {
    /// The value (or the sum's start) is not an integer of 64 bits.
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    /// The sum leaves 64 bits.
    #[error("ERR increment or decrement would overflow")]
    Overflow,
    /// The value or the increment is not a number.
    #[error("ERR value is not a valid float")]
    NotAFloat,
    /// The sum of floats is not a finite number.
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    /// The string would grow longer than it may be.
    #[error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")]
    TooLong,
    /// The value is longer than [`SIBLING_BYTES_MAX`].
    #[error("ERR value exceeds the maximum size of a sibling (8 MiB)")]
    SiblingTooLong,
    /// The key is a collection, or none of the kind that the command is for.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// The context does not parse.
    #[error("BADCONTEXT the context is corrupt, truncated or forged, or belongs to another cluster")]
    BadContext,
    /// The context has seen what is further ahead of the primary's clock than clocks may differ.
    #[error(
        "BADCONTEXT the context is further ahead of the clock of the key's primary than max-clock-drift allows"
    )]
    ContextAhead,
    /// The key's name is longer than [`limits::KEY_BYTES_MAX`], or than [`limits::COLLECTION_KEY_BYTES_MAX`].
    #[error(
        "ERR key name is too long: the limit is 65536 bytes for a string and 1024 bytes for a collection"
    )]
    KeyTooLong,
    /// The write exceeds [`gyre_storage::REPEATED_NAME_BYTES_MAX`].
    #[error(
        "ERR key name length times number of elements exceeds 64 MiB: use a shorter name, or write fewer elements at once"
    )]
    KeyRepeatedTooOften,
}

impl RmwError {
    /// Whether the write exceeds one of the [`limits`], which Redis does not have.
    pub fn is_over_limit(self) -> bool {
        matches!(self, RmwError::KeyTooLong | RmwError::KeyRepeatedTooOften)
    }
}

/// The content of a row to be written, owning its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewBody {
    /// See [`Body::Tombstone`].
    Tombstone,
    /// See [`Body::string`].
    Value(Arc<Vec<u8>>, Option<StringEncoding>),
    /// See [`Body::Counter`].
    Counter {
        /// The register version the sum counts from.
        base: Version,
        /// The actor's new sum on that base.
        sum: i64,
    },
    /// See [`Body::Siblings`].
    Siblings {
        /// The register version that the set stands on.
        base: Version,
        set: Vec<u8>,
    },
}

/// A row to be written; its key and version are the caller's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewRow {
    pub cell: Cell,
    pub body: NewBody,
    pub expiry: Option<UnixMillis>,
}

impl NewRow {
    /// A register row that holds `value` in `form`, or a tombstone if `expiry` has passed at `now`.
    fn register(
        value: Vec<u8>,
        form: Option<StringEncoding>,
        expiry: Option<UnixMillis>,
        now: UnixMillis,
    ) -> NewRow {
        if expiry.is_some_and(|at| at <= now) {
            return NewRow::tombstone();
        }
        NewRow { cell: Cell::Register, body: NewBody::Value(Arc::new(value), form), expiry }
    }

    fn tombstone() -> NewRow {
        NewRow { cell: Cell::Register, body: NewBody::Tombstone, expiry: None }
    }

    /// The row itself, of `key`, under `version`.
    pub fn row<'a>(&'a self, key: KeyRef<'a>, version: Version) -> Row<'a> {
        let body = match &self.body {
            NewBody::Tombstone => Body::Tombstone,
            NewBody::Value(value, form) => Body::string(value, *form),
            NewBody::Counter { base, sum } => Body::Counter { base: *base, sum: *sum },
            NewBody::Siblings { base, set } => Body::Siblings { base: *base, set },
        };
        Row { key, cell: self.cell, version, expiry: self.expiry, body }
    }
}

/// What a read-modify-write comes to.
#[derive(Clone, Debug, PartialEq)]
pub struct RmwEffect {
    /// The row to write, or `None` when nothing changes.
    pub row: Option<NewRow>,
    /// The reply, due once the row is written.
    pub reply: RmwReply,
    /// What the operator should know.
    pub sibling_alert: Option<SiblingAlert>,
}

/// An alert that a key has many siblings, because its writers do not merge them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiblingAlert {
    /// [`SIBLINGS_WARN_THRESHOLD`] or more.
    Many { siblings: usize },
    /// So many, or so long, that only the newest was kept ([`SIBLINGS_MAX`], [`SIBLINGS_BYTES_MAX`]).
    Merged {
        /// How many were dropped.
        dropped: usize,
    },
}

impl RmwEffect {
    /// The change itself, unless writing it to `key` would exceed the [`limits`].
    pub(crate) fn checked(self, key: KeyRef<'_>) -> Result<RmwEffect, RmwError> {
        self.row.as_ref().map_or(Ok(0), |row| limits::check_row(key, row))?;
        Ok(self)
    }

    fn none(reply: RmwReply) -> RmwEffect {
        RmwEffect { row: None, reply, sibling_alert: None }
    }

    fn write(row: NewRow, reply: RmwReply) -> RmwEffect {
        RmwEffect { row: Some(row), reply, sibling_alert: None }
    }
}

/// What `rmws` come to that are made one after the other, as one row, and what each replies. Each [may
/// follow](Rmw::may_be_followed_by) the one before it. All else is as for [`apply`].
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
    let (mut write_set, mut reply_bytes) = (elements::write_set(record, now, actor), 0);
    let replies = rmws.iter().map(|rmw| match rmw {
        Rmw::Collection { commands } => Ok(elements::run(commands, &mut write_set, &mut reply_bytes)),
        _ => Err(RmwError::WrongType),
    });
    let replies = replies.collect();
    (elements::row_for(record, write_set, now), replies)
}

/// What `rmw` does to a key whose newest record is `record`, at wall-clock time `now`.
///
/// `actor` is the node incarnation whose counter cell an [`Rmw::Add`] may change; the other changes ignore it.
///
/// # Panics
/// If `rmw` has a context: [`apply_in_context`] is for these.
pub fn apply(rmw: &Rmw<'_>, record: &Record, now: UnixMillis, actor: u64) -> Result<RmwEffect, RmwError> {
    if let Rmw::Add { .. } | Rmw::Collection { .. } = rmw {
        let (row, mut replies) = apply_all(std::slice::from_ref(rmw), record, now, actor);
        return Ok(RmwEffect { row, reply: replies.pop().ok_or(RmwError::WrongType)??, sibling_alert: None });
    }
    let changes_expiry = matches!(rmw, Rmw::Expire { .. } | Rmw::Persist);
    let is_long = || record.text(now).is_some_and(|text| text.len() > expiry::REWRITTEN_BYTES_MAX);
    if record.kind(now).is_some() || changes_expiry && is_long() {
        return elements::apply(rmw, record, now);
    }
    let edited = || StringEditor::of(record, now);
    let live = match *rmw {
        Rmw::Append { value, bytes_max } => return edit::append(&edited(), value, bytes_max),
        Rmw::SetRange { offset, value, bytes_max } => {
            return edit::set_range(&edited(), offset, value, bytes_max);
        }
        Rmw::SetBit { offset, bit } => return edit::set_bit(&edited(), offset, bit),
        Rmw::BitField { steps } => {
            return bitfield::run(&edited(), &bitfield::steps(steps).unwrap_or_default());
        }
        _ => LiveValue::of(record, now),
    };
    match *rmw {
        Rmw::Set { value, form, condition, expiry, get } => {
            Ok(set::set(live.as_ref(), now, (value, form), condition, expiry, get))
        }
        Rmw::SetIfVersion { version, value, expiry } => {
            let is_same = live.is_some() && record.newest_version() <= version;
            Ok(set::set_if(is_same, now, value, expiry))
        }
        Rmw::GetDelete => Ok(set::get_delete(live)),
        Rmw::GetExpire { expiry } => Ok(expiry::get_expire(live, now, expiry)),
        Rmw::Add { .. }
        | Rmw::Append { .. }
        | Rmw::SetRange { .. }
        | Rmw::SetBit { .. }
        | Rmw::BitField { .. }
        | Rmw::Collection { .. } => unreachable!("handled by an earlier return"),
        Rmw::SetSibling { .. } | Rmw::DeleteSiblings { .. } => {
            unreachable!("an RMW with a context must use apply_in_context")
        }
        Rmw::AddFloat { delta } => counter::add_float(live.as_ref(), now, delta),
        Rmw::Delete => Ok(set::delete_if(live.is_some())),
        Rmw::DeleteIfVersion { version } => {
            Ok(set::delete_if(live.is_some() && record.newest_version() <= version))
        }
        Rmw::DeleteIfEqual { value } => {
            Ok(set::delete_if(live.is_some_and(|live| live.value.as_ref() == value)))
        }
        Rmw::Expire { at, condition } => Ok(expiry::expire(live, now, at, condition)),
        Rmw::Persist => Ok(expiry::persist(live, now)),
    }
}

/// What `rmw`, which [has a context](Rmw::has_context), does to a key whose newest record is `record`, at wall-clock
/// time `now`.
///
/// `dot` is the node incarnation that writes, and the clock of the version that the row will have. That must come after
/// every version this node has ever stamped, and after [`newest_version_in_context`]. `record` must have the newest row of the
/// actor's own cell.
///
/// # Panics
/// If `rmw` has no context.
pub fn apply_in_context(
    rmw: &Rmw<'_>,
    record: &Record,
    now: UnixMillis,
    dot: Dot,
) -> Result<RmwEffect, RmwError> {
    if record.kind(now).is_some() {
        return Err(RmwError::WrongType);
    }
    match *rmw {
        Rmw::SetSibling { context, value, expiry } => siblings::set(record, now, dot, context, value, expiry),
        Rmw::DeleteSiblings { context } => siblings::delete(record, now, dot, context),
        _ => unreachable!("only RMWs with a context write a sibling cell"),
    }
}

/// What a change that has a context must be stamped after: the greatest version that `record` or the context knows of.
///
/// # Errors
/// [`RmwError::BadContext`] if the context does not parse.
pub fn newest_version_in_context(rmw: &Rmw<'_>, record: &Record) -> Result<Version, RmwError> {
    let (Rmw::SetSibling { context, .. } | Rmw::DeleteSiblings { context }) = rmw else {
        return Ok(record.newest_version());
    };
    siblings::seen(record, context)
}

/// The value of a live key with its form and expiry, counters summed up.
struct LiveValue<'a> {
    value: Cow<'a, [u8]>,
    form: Option<StringEncoding>,
    expiry: Option<UnixMillis>,
    /// It is one of several.
    is_sibling: bool,
}

impl<'a> LiveValue<'a> {
    fn of(record: &'a Record, now: UnixMillis) -> Option<LiveValue<'a>> {
        let value = match record.view(now)? {
            ValueView::Bytes(bytes) => Cow::Borrowed(bytes),
            ValueView::Integer(number) => Cow::Owned(number.to_string().into_bytes()),
            // See `elements`.
            ValueView::Elements(_) => return None,
        };
        let (form, expiry) = (record.encoding(now), record.expiry(now));
        Some(LiveValue { value, form, expiry, is_sibling: record.has_siblings() })
    }

    /// Whether Redis would hold it as it holds what was changed in place.
    fn is_raw(&self) -> bool {
        self.form == Some(StringEncoding::Raw) || self.value.len() > EMBSTR_BYTES_MAX
    }

    /// A register row with `value` in place of the present one, keeping the expiry; without a live key, a new one.
    fn with_value(
        live: Option<&LiveValue<'_>>,
        value: Vec<u8>,
        form: Option<StringEncoding>,
        now: UnixMillis,
    ) -> NewRow {
        NewRow::register(value, form, live.and_then(|live| live.expiry), now)
    }
}

/// A length as a reply. Strings are at most [`STRING_BYTES_MAX`] long, so this never saturates.
fn length_reply(bytes: usize) -> RmwReply {
    RmwReply::Integer(i64::try_from(bytes).unwrap_or(i64::MAX))
}
