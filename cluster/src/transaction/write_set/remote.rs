//! Lets a transaction use a large collection on another node without fetching its elements. For such a
//! *remote key*, the write set holds only a [summary](Record::encode_summary): the record's digest, newest
//! version, type, expiry, element counts and size.
//!
//! A replica *evaluates* each read-modify-write (RMW) on such a key (function shipping). It applies the
//! transaction's earlier rows and the RMW to a copy of its record, and returns the reply and the new rows. It
//! stores nothing. If every request repeated the earlier rows, the cost would be quadratic. Once these rows are
//! large, the replica therefore keeps its copy in an [`EvaluationCache`], and requests only refer to it.
//!
//! ```text
//! request  = digest | now | writer ID | version | earlier rows | RMW
//! earlier rows = 0 | length, rows
//!             or 1 | newest version and digest of the cached copy
//! response = CHANGED
//!         or NOT_CACHED
//!         or REJECTED | error code
//!         or DONE | repeated name bytes | length, summary | length, rows | dependencies | reply
//! ```

use gyre_storage::{Hlc, KeyRef, Record, UnixMillis, Version};

use super::evaluation_cache::{EvaluationCache, state_id};
use super::{WriteSet, WriteSetEnv};
use crate::rmw::{Rmw, RmwError, RmwReply, limits};
use crate::transaction::Dependencies;
use crate::wire::{Malformed, Reader, put_length_prefixed, put_u64, put_version};

/// The estimated cost of a round trip, expressed as an equivalent number of transferred bytes.
const ROUND_TRIP_BYTES: usize = 1 << 10;
/// The evaluations on a key may cost as many bytes as its collection has, or this many if that is more.
const EVALUATION_BUDGET_BYTES_MIN: usize = 16 << 10;

// The first byte of a response.
const CHANGED: u8 = 0;
const REJECTED: u8 = 1;
const DONE: u8 = 2;
const NOT_CACHED: u8 = 3;

/// The result of an RMW on a remote key.
#[derive(Debug, PartialEq)]
pub enum Evaluation {
    /// The result that [`WriteSet::apply_rmw`] would have returned.
    Done(Result<RmwReply, RmwError>),
    /// The replica's record is not the one that the transaction has read.
    Changed,
    /// The request has omitted the earlier rows, but the replica needs them.
    NotCached,
}

impl WriteSet {
    /// Adds `key` to the read set as a remote key. Returns `false` if the whole record is needed, because the
    /// transaction has flushed the database and some of the key's rows are newer than the flush.
    pub fn add_summary(&mut self, key: KeyRef<'_>, summary: Record) -> bool {
        if self.flush_version(key.db).is_some_and(|version| version < summary.newest_version()) {
            return false;
        }
        if self.position(key).is_none() {
            let budget = summary.bytes().max(EVALUATION_BUDGET_BYTES_MIN);
            self.add_to_read_set(key, summary);
            let entry = self.entry_mut(key);
            entry.remote_budget_bytes = entry.current.elements().map(|_| budget);
            self.has_remote_keys = true;
        }
        true
    }

    /// Whether [`WriteSet::get`] returns only a summary of `key`.
    #[inline]
    pub fn is_remote(&self, key: KeyRef<'_>) -> bool {
        let budget = || self.entries.get(self.position(key)?)?.remote_budget_bytes;
        self.has_remote_keys && budget().is_some()
    }

    /// Replaces the summary of `key` with its whole `record`. Returns `false` if the key has changed.
    pub fn replace_summary(&mut self, key: KeyRef<'_>, mut record: Record) -> bool {
        let entry = self.entry_mut(key);
        let is_unchanged = record.digest() == entry.read_digest;
        if is_unchanged && entry.remote_budget_bytes.take().is_some() {
            add_rows(&mut record, key, &entry.written_rows);
            entry.current = record;
        }
        is_unchanged
    }

    /// Encodes a request for [`WriteSet::evaluate`]. It includes the transaction's earlier rows, unless they
    /// are large and `may_be_cached` is true. Returns `None` once the evaluations on `key` have cost as much as fetching the collection would (the
    /// break-even rule of the ski rental problem). The caller must then fetch the whole record.
    pub fn evaluation_request(
        &mut self,
        key: KeyRef<'_>,
        rmw: &Rmw<'_>,
        env: &WriteSetEnv<'_>,
        may_be_cached: bool,
    ) -> Option<Vec<u8>> {
        let entry = self.entry_mut(key);
        let omits_rows = may_be_cached && is_worth_caching(&entry.written_rows);
        let row_bytes = if omits_rows { 0 } else { entry.written_rows.bytes() };
        let budget = entry.remote_budget_bytes.as_mut()?;
        *budget = budget.checked_sub(ROUND_TRIP_BYTES + row_bytes)?;
        let version = (env.version_after)(entry.current.newest_version());
        let numbers = [entry.read_digest, env.now.0, env.writer_id, version.hlc.0, version.node];
        let mut out = numbers.map(u64::to_le_bytes).concat();
        out.push(omits_rows.into());
        if omits_rows {
            let (newest_version, digest) = state_id(&entry.current);
            put_version(&mut out, newest_version);
            put_u64(&mut out, digest);
        } else {
            put_length_prefixed(&mut out, entry.written_rows.encoded());
        }
        rmw.encode(&mut out);
        Some(out)
    }

    /// Evaluates `request` on a replica's `record` of `key`, and returns the response.
    ///
    /// # Errors
    /// If the request is malformed, or if the RMW creates a string, which cannot be a remote key.
    pub fn evaluate(
        key: KeyRef<'_>,
        mut record: Record,
        request: &[u8],
        cache: &mut EvaluationCache,
    ) -> Result<Vec<u8>, Malformed> {
        let reader = &mut Reader::new(request);
        let (digest, now, writer_id) = (reader.u64()?, UnixMillis(reader.u64()?), reader.u64()?);
        let version = Version { hlc: Hlc(reader.u64()?), node: reader.u64()? };
        // Check the version too: the new rows must supersede element tombstones, which the digest omits.
        if record.digest() != digest || record.newest_version() >= version {
            return Ok(vec![CHANGED]);
        }
        let should_cache = if reader.bool()? {
            let Some(cached) = cache.remove(key, (reader.version()?, reader.u64()?)) else {
                return Ok(vec![NOT_CACHED]);
            };
            record = cached;
            true
        } else {
            let rows = read_rows(reader)?;
            add_rows(&mut record, key, &rows);
            is_worth_caching(&rows)
        };
        let rmw = Rmw::decode(reader.take_remaining())
            .ok()
            .filter(|rmw| !rmw.has_causal_context())
            .ok_or(Malformed)?;
        let mut copy = WriteSet::default();
        copy.add_to_read_set(key, record);
        let env = WriteSetEnv { now, writer_id, version_after: &|_| version };
        let result = copy.apply_rmw(key, &rmw, &env);
        if should_cache {
            cache.insert(key, copy.entry_mut(key).current.clone());
        }
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return Ok(vec![REJECTED, error as u8]),
        };
        let mut out = vec![DONE];
        out.extend((copy.repeated_name_bytes as u64).to_le_bytes());
        let entry = copy.entry_mut(key);
        let summary = entry.current.encode_summary().filter(|_| !entry.current.has_chunks());
        put_length_prefixed(&mut out, &summary.ok_or(Malformed)?);
        put_length_prefixed(&mut out, entry.written_rows.encoded());
        entry.dependencies.put(&mut out);
        reply.encode(&mut out);
        Ok(out)
    }

    /// Buffers the rows in `response`, which [`WriteSet::evaluate`] has returned.
    ///
    /// # Errors
    /// If the response is malformed. The write set is then unchanged.
    pub fn apply_evaluation(&mut self, key: KeyRef<'_>, response: &[u8]) -> Result<Evaluation, Malformed> {
        let reader = &mut match response {
            [CHANGED] => return Ok(Evaluation::Changed),
            [NOT_CACHED] => return Ok(Evaluation::NotCached),
            [REJECTED, code] => {
                return Ok(Evaluation::Done(Err(RmwError::from_code(*code).map_err(|_| Malformed)?)));
            }
            [DONE, rest @ ..] => Reader::new(rest),
            _ => return Err(Malformed),
        };
        let name_bytes =
            usize::try_from(reader.u64()?).map_err(|_| Malformed)?.saturating_add(self.repeated_name_bytes);
        let (summary, rows) =
            (Record::decode_summary(reader.length_prefixed()?).ok_or(Malformed)?, read_rows(reader)?);
        let dependencies = Dependencies::read(reader)?;
        let reply = RmwReply::decode(reader.take_remaining()).map_err(|_| Malformed)?;
        let result = limits::check_repeated_name_bytes(name_bytes).map(|()| reply);
        if result.is_ok() && !rows.is_absent() {
            let entry = self.entry_mut(key);
            debug_assert!(entry.remote_budget_bytes.is_some(), "a write is the only access to its key");
            let old_bytes = entry.written_rows.bytes();
            entry.dependencies.add_unmet(key, &dependencies, &entry.written_rows);
            add_rows(&mut entry.written_rows, key, &rows);
            // If the RMW has deleted the collection, the summary is the whole record, so the key is no longer
            // remote.
            entry.remote_budget_bytes = entry.remote_budget_bytes.filter(|_| summary.elements().is_some());
            entry.original.get_or_insert(std::mem::replace(&mut entry.current, summary));
            self.written_bytes = entry.written_rows.bytes() + self.written_bytes - old_bytes;
            self.repeated_name_bytes = name_bytes;
        }
        Ok(Evaluation::Done(result))
    }

    /// Discards the buffered rows, so that a commit only validates the reads.
    pub fn discard_rows(&mut self) {
        self.entries.iter_mut().for_each(|entry| {
            (entry.written_rows, entry.flushed_creation, entry.bulk) = (Record::ABSENT, None, None);
        });
        self.written_bytes = 0;
    }
}

/// Whether repeating `rows` in a request costs more than the round trip that a cache miss would add.
fn is_worth_caching(rows: &Record) -> bool {
    rows.bytes() > ROUND_TRIP_BYTES
}

fn add_rows(record: &mut Record, key: KeyRef<'_>, rows: &Record) {
    rows.rows(key).for_each(|row| record.add(&row));
}

fn read_rows(reader: &mut Reader<'_>) -> Result<Record, Malformed> {
    Record::decode(reader.length_prefixed()?).map_err(|_| Malformed)
}
