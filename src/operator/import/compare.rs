//! Compares keys with their counterparts in the cluster, regardless of how either side encodes them.

use std::collections::{BTreeMap, BTreeSet};

use gyre_rdb::Value;
use gyre_storage::hyperloglog::HyperLogLog;
use redis::Connection;

use super::files::DECODED_BYTES_MAX;
use super::server::{DumpedKey, now_ms};
use super::sink;
use crate::operator::status::{CliError, NodeClient};

/// The limits of the keys that are compared in one round trip.
const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

/// A key that the cluster lacks or has in another state.
pub struct Difference {
    pub db: u64,
    pub key: DumpedKey,
    pub reason: &'static str,
}

/// Compares keys in batches.
pub struct Comparer {
    target: NodeClient,
    connection: Connection,
    expiry_tolerance_ms: u64,
    pending: BTreeMap<u64, Vec<DumpedKey>>,
    pending_bytes: usize,
}

impl Comparer {
    /// Expiry times count as equal if they differ by at most `expiry_tolerance_ms`.
    pub fn open(target: &NodeClient, expiry_tolerance_ms: u64) -> Result<Comparer, CliError> {
        Ok(Comparer {
            target: target.clone(),
            connection: sink::connect(target)?,
            expiry_tolerance_ms,
            pending: BTreeMap::new(),
            pending_bytes: 0,
        })
    }

    /// Adds `key` to the batch. If the batch is full, returns its differences.
    pub fn push(&mut self, db: u64, key: DumpedKey) -> Result<Vec<Difference>, CliError> {
        self.pending_bytes += key.payload.len().max(BATCH_BYTES / BATCH_KEYS);
        self.pending.entry(db).or_default().push(key);
        if self.pending_bytes >= BATCH_BYTES { self.flush() } else { Ok(Vec::new()) }
    }

    /// Compares the batch, and returns its differences.
    pub fn flush(&mut self) -> Result<Vec<Difference>, CliError> {
        let mut differences = Vec::new();
        self.pending_bytes = 0;
        for (db, keys) in std::mem::take(&mut self.pending) {
            let mut pipeline = redis::pipe();
            pipeline.cmd("SELECT").arg(db).ignore();
            for key in &keys {
                pipeline.cmd("DUMP").arg(&key.name).cmd("PEXPIRETIME").arg(&key.name);
            }
            let replies: Vec<(Option<Vec<u8>>, i64)> =
                pipeline.query(&mut self.connection).map_err(|error| self.target.error(&error))?;
            for (key, (payload, expiry_ms)) in keys.into_iter().zip(replies) {
                let actual = payload
                    .filter(|_| expiry_ms >= -1)
                    .map(|payload| (payload, u64::try_from(expiry_ms).ok()));
                differences.extend(self.difference(&key, actual).map(|reason| Difference {
                    db,
                    key,
                    reason,
                }));
            }
        }
        Ok(differences)
    }

    fn difference(&self, key: &DumpedKey, actual: Option<(Vec<u8>, Option<u64>)>) -> Option<&'static str> {
        let expired_until_ms = now_ms() + self.expiry_tolerance_ms;
        let canonical = |payload: &[u8]| canonical(payload, expired_until_ms);
        let Some((payload, expiry_ms)) = actual else {
            let has_expired = key.expiry_ms.is_some_and(|at_ms| at_ms <= expired_until_ms)
                || canonical(&key.payload).is_some_and(|value| value.is_empty_collection());
            return (!has_expired).then_some("missing in Gyre");
        };
        let is_same_expiry = match (key.expiry_ms, expiry_ms) {
            (Some(one), Some(other)) => one.abs_diff(other) <= self.expiry_tolerance_ms,
            (one, other) => one == other,
        };
        if key.payload != payload
            && canonical(&key.payload).is_none_or(|value| canonical(&payload) != Some(value))
        {
            Some("the values differ")
        } else {
            (!is_same_expiry).then_some("the expiry times differ")
        }
    }
}

/// Decodes `payload`, and removes what does not belong to the value: the order of unordered elements, the encoding of
/// a HyperLogLog, and the statistics of consumer groups, which Redis does not replicate either.
fn canonical(payload: &[u8], expired_until_ms: u64) -> Option<Value> {
    let mut value = gyre_rdb::restore(payload, DECODED_BYTES_MAX).ok()?;
    match &mut value {
        Value::String(string) => {
            if let Ok(sketch) = HyperLogLog::parse(string) {
                *string = sketch.registers().collect();
            }
        }
        Value::List(_) | Value::Bloom(_) => {}
        Value::Json(text) => {
            *text = serde_json::from_slice::<serde_json::Value>(text).ok()?.to_string().into();
        }
        Value::ExpiringHash(fields) => {
            fields.retain(|(.., expiry_ms)| expiry_ms.is_none_or(|at_ms| at_ms > expired_until_ms));
            fields.sort_unstable();
            if fields.iter().all(|(.., expiry_ms)| expiry_ms.is_none()) {
                value = Value::Hash(fields.drain(..).map(|(name, value, _)| (name, value)).collect());
            }
        }
        Value::Set(members) => members.sort_unstable(),
        Value::Hash(fields) => fields.sort_unstable(),
        Value::SortedSet(members) => members.sort_unstable_by(|one, other| one.0.cmp(&other.0)),
        Value::Stream(stream) => {
            stream.groups.sort_unstable_by(|one, other| one.name.cmp(&other.name));
            for group in &mut stream.groups {
                let old = group.consumers.clone();
                group.entries_read = None;
                group.consumers.sort_unstable_by(|one, other| one.name.cmp(&other.name));
                group
                    .consumers
                    .iter_mut()
                    .for_each(|consumer| (consumer.seen_ms, consumer.active_ms) = (0, None));
                // Redis does not replicate a consumer that has only polled, or a consumer's rereading of its entries.
                let owners = BTreeSet::from_iter(
                    group
                        .pending
                        .iter()
                        .filter_map(|pending| old.get(pending.consumer))
                        .map(|consumer| &consumer.name),
                );
                group.consumers.retain(|consumer| owners.contains(&consumer.name));
                for pending in &mut group.pending {
                    let name = &old.get(pending.consumer)?.name;
                    pending.consumer = group.consumers.partition_point(|consumer| consumer.name < *name);
                    (pending.delivered_ms, pending.delivery_count) = (0, 0);
                }
            }
        }
    }
    Some(value)
}
