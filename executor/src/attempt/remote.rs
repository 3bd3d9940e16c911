//! Lets a transaction access a *remote key*, a large collection that this node does not store, without
//! transferring the collection. An RPC asks the key's primary for either a *summary* (the record without its
//! elements) or an *evaluation* (the result of a read-modify-write, which the primary computes but does not
//! store). The RPCs have no side effects, so if one fails, the caller reads the whole record instead.
//!
//! ```text
//! request = 1 u8 | level u8 | db u8 | length, key | body
//! body    = nothing, to request a summary
//!        or EVALUATE | evaluation request
//!        or READ_BATCH | delta cursor
//! ```

use std::cell::RefCell;

use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::outcome::Outcome;
use gyre_cluster::rmw::{Rmw, RmwError, RmwReply};
use gyre_cluster::transaction::{Evaluation, EvaluationCache, WriteSet};
use gyre_cluster::wire::{Reader, put_length_prefixed};
use gyre_protocol::Reply;
use gyre_storage::{DeltaCursor, Hlc, KeyRef, Projection, Record, RecordLoader, with_page_reads};

use super::bulk::read_pages;
use super::{Attempt, AttemptHost, Interruption, ReadSource};

/// The first byte of a request for [`serve_remote_key`](crate::Executor::serve_remote_key). No RESP request
/// or forwarded transaction starts with it.
pub const REMOTE_KEY_MARKER: u8 = 1;

const EVALUATE: u8 = 0;
const READ_BATCH: u8 = 1;

/// Asks the primary of `key` to read the key at `level` and return its [summary](Record::encode_summary).
pub async fn fetch_record_summary(host: &impl AttemptHost, key: KeyRef<'_>, level: Level) -> Option<Record> {
    Record::decode_summary(&call_primary(host, key, level, &[]).await?)
}

/// Sends an RPC to the primary of `key`. Returns `None` if no other node is the primary, or if it does not
/// respond.
async fn call_primary(
    host: &impl AttemptHost,
    key: KeyRef<'_>,
    level: Level,
    body: &[u8],
) -> Option<Vec<u8>> {
    let primary =
        host.inspect(|core| core.primary_of(key, level.quorum_mode).filter(|node| *node != core.node()))?;
    let mut request = vec![REMOTE_KEY_MARKER, level.to_byte(), key.db];
    put_length_prefixed(&mut request, key.key);
    request.extend_from_slice(body);
    host.call(primary, request).await
}

/// Returns the response to `request`, or `None` if the request is malformed or the key cannot be read.
pub(crate) async fn serve_remote_key(
    host: &impl AttemptHost,
    cache: &RefCell<EvaluationCache>,
    request: &[u8],
) -> Option<Vec<u8>> {
    let [REMOTE_KEY_MARKER, level, db, rest @ ..] = request else { return None };
    let mut reader = Reader::new(rest);
    let key = KeyRef::new(*db, reader.length_prefixed().ok()?);
    let Outcome::Record(record) = host.read_replicas(key, Level::from_byte(*level)?).await else {
        return None;
    };
    match reader.take_remaining() {
        [] => record.encode_summary(),
        [READ_BATCH, cursor @ ..] => {
            let cursor = DeltaCursor::decode(cursor)?.encode();
            read_pages(host, move || Ok(record.into_delta(&cursor)?.encoded().to_vec())).await.ok()
        }
        [EVALUATE, evaluation @ ..] => {
            with_page_reads(|| WriteSet::evaluate(key, record, evaluation, &mut cache.borrow_mut()))
                .ok()?
                .ok()
        }
        _ => None,
    }
}

impl<S: Default> Attempt<S> {
    /// Adds a summary of `key` to the read set. Falls back to the whole record if there is no usable summary, or if
    /// the key holds a string, because commands expect a summary only in place of a collection.
    pub(super) async fn add_remote_key(&self, host: &impl AttemptHost<AttemptState = S>, key: KeyRef<'_>) {
        if self.read_source == ReadSource::AllReplicas {
            // This read serves only to trigger read repair on every replica.
            fetch_record_summary(host, key, Level::strict(Consistency::LocalAll)).await;
        }
        let summary = fetch_record_summary(host, key, self.level()).await;
        summary.iter().for_each(|summary| self.narrow_validity(host, summary));
        let is_string = summary.as_ref().is_some_and(Record::has_chunks);
        if !summary.is_some_and(|summary| self.write_set.borrow_mut().add_summary(key, summary)) || is_string
        {
            self.fetch_whole(host, key).await;
        } else if let Err(error) = host.charge_read(&self.state, key, &Record::ABSENT) {
            self.exceed_limit(error);
        }
    }

    /// Reads the whole record of `key` into the read set. Returns `false` if the attempt has been
    /// interrupted.
    pub(super) async fn fetch_whole(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
    ) -> bool {
        let unapplied = self.write_set.borrow().unapplied_bulk_rows(key);
        if let Some((rows, record)) = unapplied {
            if let Some(record) = self.offload(host, |space| rows.apply_to(record, space)).await {
                self.update(host, key, |write_set, _| write_set.set_applied_record(key, record));
            }
            return !self.is_interrupted();
        }
        let bytes = self.write_set.borrow().get(key).map_or(0, Record::bytes);
        let outcome = if bytes > host.store().spill_space().inline_bytes_max() {
            let Some(record) = self.fetch_in_batches(host, key).await else {
                // The primary has failed or changed, unless the attempt has already been interrupted.
                self.interrupt(Interruption::KeyChanged);
                return false;
            };
            Outcome::Record(record)
        } else {
            host.read_replicas(key.with_projection(Projection::Whole), self.level()).await
        };
        match outcome {
            Outcome::Record(record) => {
                let record = self.spill_state.admit(host, record).await;
                self.add_to_read_set(host, key, record.clone());
                let write_set = &mut *self.write_set.borrow_mut();
                if write_set.is_remote(key) && !write_set.replace_summary(key, record) {
                    self.interrupt(Interruption::KeyChanged);
                }
            }
            Outcome::Failed(failure) => self.abort(Reply::error(failure.to_string())),
            other => unreachable!("unexpected outcome of a read: {other:?}"),
        }
        !self.is_interrupted()
    }

    /// Copies the collection `key` from its primary to spill files. If the key changes meanwhile, the copy does not have
    /// the digest of the summary.
    async fn fetch_in_batches(&self, host: &impl AttemptHost, key: KeyRef<'_>) -> Option<Record> {
        let mut loader = RecordLoader::new(Record::ABSENT, host.store().spill_space());
        let (mut next, started_at) = (Some(DeltaCursor::since(Hlc::ZERO)), host.time().mono);
        while let Some(cursor) = next.filter(|_| !self.is_interrupted()) {
            let response =
                call_primary(host, key, self.level(), &[vec![READ_BATCH], cursor.encode()].concat()).await?;
            let add_batch = move |_: &_| {
                let batch = Record::decode(&response).ok();
                Ok(batch.map(|batch| {
                    let next = batch.elements().and_then(|elements| cursor.after(elements));
                    loader.add(batch);
                    (loader, next)
                }))
            };
            (loader, next) = self.offload(host, add_batch).await??;
        }
        self.record_step(host.time().mono.since(started_at));
        self.offload(host, |_| Ok(loader.finish())).await
    }

    /// Like [`Attempt::rmw`], for a remote key. Fetches the whole record instead if the RPC fails, or if the
    /// RPCs for this key have already cost as much as fetching it. Returns `None` if the attempt has been
    /// interrupted.
    pub(super) async fn rmw_remotely(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
        rmw: &Rmw<'_>,
    ) -> Option<Result<RmwReply, RmwError>> {
        let mut evaluation = self.evaluate(host, key, rmw, true).await;
        if matches!(evaluation, Some(Evaluation::NotCached)) {
            evaluation = self.evaluate(host, key, rmw, false).await;
        }
        match evaluation {
            Some(Evaluation::Done(result)) => return Some(result),
            Some(Evaluation::Changed) => self.interrupt(Interruption::KeyChanged),
            Some(Evaluation::NotCached) | None => {
                if !self.is_interrupted() && self.fetch_whole(host, key).await {
                    return self.update(host, key, |write_set, env| write_set.apply_rmw(key, rmw, env));
                }
            }
        }
        None
    }

    /// Sends one [evaluation request](WriteSet::evaluation_request), and buffers the rows of the response.
    async fn evaluate(
        &self,
        host: &impl AttemptHost<AttemptState = S>,
        key: KeyRef<'_>,
        rmw: &Rmw<'_>,
        may_be_cached: bool,
    ) -> Option<Evaluation> {
        let request = self.update(host, key, |write_set, env| {
            write_set.evaluation_request(key, rmw, env, may_be_cached)
        })??;
        let response = call_primary(host, key, self.level(), &[&[EVALUATE], &request[..]].concat()).await?;
        self.update(host, key, |write_set, _| write_set.apply_evaluation(key, &response))?.ok()
    }
}
