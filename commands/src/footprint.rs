//! Counts the memory that commands and transactions use against the node's memory budget.
//!
//! Some commands, such as `MGET` or `KEYS`, can need far more memory than the size of their request suggests.
//! Such a command counts its memory in a [`Footprint`] while it builds its result. `docs/limits.md` states
//! the rules.

use std::cell::RefCell;

use gyre_protocol::{BudgetExhausted, Reservation, UNCOUNTED_BYTES};
use gyre_storage::{Elements, KeyRef, Record};

use crate::environment::Environment;
use crate::error::CommandError;

/// The error reply for a request that does not fit in the budget.
pub const OUT_OF_MEMORY: &str = "OOM the request needs more memory than the node has left for requests in progress, and \
                                 nothing was written: split it, retry later, or raise 'memory'";

/// The fixed overhead that is counted for each key that is read, in addition to the size of the key's name
/// and record.
const READ_OVERHEAD_BYTES: usize = 256;
/// Each byte of a key name beyond this length is charged an extra [`LONG_NAME_COST_FACTOR`] bytes. The reason
/// is that a commit copies the name many times: into messages, intents, rows, RocksDB index blocks and hints.
/// All of those copies are made on the worker's event loop, where they delay other clients. A long value is
/// not copied that many times, so it needs no extra charge.
const SHORT_NAME_BYTES_MAX: usize = 1 << 10;
const LONG_NAME_COST_FACTOR: usize = 32;

/// The memory that one command or one transaction holds. Dropping the footprint returns that memory to the
/// budget.
#[derive(Default)]
pub struct Footprint(RefCell<Usage>);

#[derive(Default)]
struct Usage {
    /// The share of the budget that the command or transaction holds. It is `None` until
    /// [`Usage::charged_bytes`] exceeds [`UNCOUNTED_BYTES`], so that small requests do not contend for the
    /// budget, which all threads share.
    reservation: Option<Reservation>,
    /// The size of the keys and records that were read, excluding the records that are counted in
    /// `cached_bytes`.
    read_bytes: usize,
    /// The size of the collections that were read and are assumed to share their memory with the row cache,
    /// because this node is one of their replicas. They are not charged to the budget. This size never
    /// exceeds `row-cache-size`: a collection that does not fit is counted in `read_bytes` instead.
    cached_bytes: usize,
    /// The total size of the values that were produced: replies, writes and published messages.
    produced_bytes: usize,
    /// The size of the largest single value that is included in `produced_bytes`.
    largest_value_bytes: usize,
}

impl Footprint {
    /// Counts a value of size `bytes` that is returned, written or published.
    ///
    /// # Errors
    /// The budget is exhausted. The transaction of `cx`, if there is one, is aborted.
    pub fn add_value(&self, cx: &dyn Environment, bytes: usize) -> Result<(), CommandError> {
        let largest_value_bytes = self.0.borrow().largest_value_bytes.max(bytes);
        self.0.borrow_mut().largest_value_bytes = largest_value_bytes;
        self.add_values(cx, bytes)
    }

    /// Like [`Footprint::add_value`], for several values with a total size of `bytes`.
    pub fn add_values(&self, cx: &dyn Environment, bytes: usize) -> Result<(), CommandError> {
        let usage = &mut *self.0.borrow_mut();
        usage.produced_bytes = usage.produced_bytes.saturating_add(bytes);
        usage.reserve(cx)
    }

    /// The footprint for expanding `source_bytes` of stored data into a value of `value_bytes`, as happens
    /// with a compressed payload or with a sparse string (one whose runs of zeros are not stored). The growth
    /// in size is charged twice, like most produced values (see `Usage::charged_bytes`). Normally a
    /// command's largest value is charged only once, but that discount is not given here, because it would
    /// let a tiny request on a tiny stored value allocate nearly the whole budget.
    ///
    /// # Errors
    /// The same as for [`Footprint::add_value`].
    pub fn for_expansion(
        cx: &dyn Environment,
        value_bytes: usize,
        source_bytes: usize,
    ) -> Result<Footprint, CommandError> {
        let footprint = Footprint::default();
        footprint.add_values(cx, value_bytes.saturating_sub(source_bytes))?;
        Ok(footprint)
    }

    /// The footprint for copying all elements of `record` into memory, if it is paged. Such a
    /// collection can be far larger than memory, so it must be counted before it is read.
    ///
    /// # Errors
    /// The same as for [`Footprint::add_value`].
    pub(crate) fn for_paged_copy(cx: &dyn Environment, record: &Record) -> Result<Footprint, CommandError> {
        let footprint = Footprint::default();
        let elements = record.elements().filter(|_| record.is_paged());
        footprint.add_value(cx, elements.map_or(0, Elements::live_bytes))?;
        Ok(footprint)
    }

    /// Stops counting values that the caller has dropped. `bytes` is their total size. The memory that was
    /// reserved for them stays reserved, for values that are added later.
    pub fn remove_values(&self, bytes: usize) {
        let usage = &mut *self.0.borrow_mut();
        usage.produced_bytes = usage.produced_bytes.saturating_sub(bytes);
    }

    /// Counts `record`, which was read from `key` and stays in memory.
    ///
    /// # Errors
    /// The same as for [`Footprint::add_value`].
    pub fn add_read(
        &self,
        cx: &dyn Environment,
        key: KeyRef<'_>,
        record: &Record,
    ) -> Result<(), CommandError> {
        let (usage, bytes) = (&mut *self.0.borrow_mut(), record.unpaged_bytes());
        let is_cached = record.elements().is_some() && cx.may_cache(key, usage.cached_bytes + bytes);
        if is_cached {
            usage.cached_bytes += bytes;
        } else {
            // Charge at most three quarters of the budget for one record, so that commands can still read a
            // key that is larger than the whole budget.
            usage.read_bytes += bytes.min(cx.memory_budget().bytes_max() / 4 * 3);
        }
        let long_name_bytes = key.key.len().saturating_sub(SHORT_NAME_BYTES_MAX);
        usage.read_bytes += READ_OVERHEAD_BYTES + key.key.len() + LONG_NAME_COST_FACTOR * long_name_bytes;
        usage.reserve(cx)
    }
}

impl Usage {
    /// The number of bytes to reserve from the budget. A produced value counts twice, because it is copied
    /// when it is sent or committed. Two rules lower the charge, so that a command that moves a value of
    /// `proto-max-bulk-len` bytes from one key to another still fits in the budget. First, the largest
    /// produced value counts only once. Second, the charge is either the total for what was read or the total
    /// for what was produced, whichever is greater, rather than the sum of the two.
    fn charged_bytes(&self) -> usize {
        let copied_bytes = self.produced_bytes.saturating_sub(self.largest_value_bytes);
        self.read_bytes.max(self.produced_bytes.saturating_add(copied_bytes))
    }

    fn reserve(&mut self, cx: &dyn Environment) -> Result<(), CommandError> {
        let bytes = self.charged_bytes();
        if bytes <= UNCOUNTED_BYTES {
            return Ok(());
        }
        let reservation = self.reservation.get_or_insert_with(|| cx.memory_budget().reservation());
        let missing_bytes = bytes.saturating_sub(reservation.bytes());
        reservation
            .grow(missing_bytes)
            .map_err(|_| abort_with_limit_error(cx, CommandError::text(OUT_OF_MEMORY)))
    }
}

/// Returns `error`, which reports an exceeded limit, and aborts the transaction of `cx` if there is one.
/// Other errors do not abort a transaction. An exceeded limit is treated differently because Redis has no
/// such limits: applications that were written for Redis do not expect a transaction to commit some of its
/// writes while another of its writes fails because of a limit.
pub fn abort_with_limit_error(cx: &dyn Environment, error: CommandError) -> CommandError {
    cx.abort_transaction(&error);
    error
}

/// Grows or shrinks `reservation` to `bytes`.
///
/// # Errors
/// Too little memory is left in the budget. The reservation is unchanged.
pub fn resize_reservation(reservation: &mut Reservation, bytes: usize) -> Result<(), BudgetExhausted> {
    reservation.shrink(reservation.bytes().saturating_sub(bytes));
    reservation.grow(bytes - reservation.bytes())
}
