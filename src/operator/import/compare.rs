//! Compares keys with their counterparts in the cluster, regardless of how either side encodes them.

use std::collections::BTreeMap;

use super::digest::ValueDigest;
use super::dump_connection::DumpConnection;
use super::payload::Payload;
use super::server::{DumpedKey, now_ms};
use crate::operator::status::{CliError, NodeClient};

/// The limits of the keys that are compared in one round trip.
const BATCH_KEYS: u64 = 256;
const BATCH_BYTES: u64 = 1 << 20;

/// A key that the cluster lacks or has in another state.
pub struct Difference {
    pub db: u64,
    pub key: DumpedKey,
    pub reason: &'static str,
}

/// Compares keys in batches.
pub struct Comparer {
    target: NodeClient,
    connection: DumpConnection,
    expiry_tolerance_ms: u64,
    pending: BTreeMap<u64, Vec<DumpedKey>>,
    pending_bytes: u64,
}

impl Comparer {
    /// Expiry times count as equal if they differ by at most `expiry_tolerance_ms`.
    pub fn open(target: &NodeClient, expiry_tolerance_ms: u64) -> Result<Comparer, CliError> {
        Ok(Comparer {
            target: target.clone(),
            connection: DumpConnection::to_node(target)?,
            expiry_tolerance_ms,
            pending: BTreeMap::new(),
            pending_bytes: 0,
        })
    }

    /// Adds `key` to the batch. If the batch is full, returns its differences.
    pub fn push(&mut self, db: u64, key: DumpedKey) -> Result<Vec<Difference>, CliError> {
        self.pending_bytes += key.payload.bytes().max(BATCH_BYTES / BATCH_KEYS);
        self.pending.entry(db).or_default().push(key);
        if self.pending_bytes >= BATCH_BYTES { self.flush() } else { Ok(Vec::new()) }
    }

    /// Compares the batch, and returns its differences.
    pub fn flush(&mut self) -> Result<Vec<Difference>, CliError> {
        let mut differences = Vec::new();
        self.pending_bytes = 0;
        for (db, keys) in std::mem::take(&mut self.pending) {
            let mut pipeline = redis::pipe();
            pipeline.cmd("SELECT").arg(db);
            for key in &keys {
                pipeline.cmd("DUMP").arg(&key.name).cmd("PEXPIRETIME").arg(&key.name);
            }
            let to_error = |error| self.target.error(&error);
            let mut replies = self.connection.request(&pipeline).map_err(to_error)?;
            let _select_reply = replies.take();
            for key in keys {
                let payload = replies.take().into_payload();
                let expiry_ms: i64 = replies.take().parse().map_err(to_error)?;
                let actual = payload
                    .filter(|_| expiry_ms >= -1)
                    .map(|payload| (payload, u64::try_from(expiry_ms).ok()));
                differences.extend(self.difference(&key, actual.as_ref()).map(|reason| Difference {
                    db,
                    key,
                    reason,
                }));
            }
        }
        Ok(differences)
    }

    fn difference(&self, key: &DumpedKey, actual: Option<&(Payload, Option<u64>)>) -> Option<&'static str> {
        let expired_until_ms = now_ms() + self.expiry_tolerance_ms;
        let digest = |payload| ValueDigest::of(payload, expired_until_ms);
        let Some((payload, expiry_ms)) = actual else {
            let has_expired = key.expiry_ms.is_some_and(|at_ms| at_ms <= expired_until_ms)
                || digest(&key.payload) == Some(ValueDigest::EMPTY);
            return (!has_expired).then_some("missing in Gyre");
        };
        let is_same_expiry = match (key.expiry_ms, *expiry_ms) {
            (Some(one), Some(other)) => one.abs_diff(other) <= self.expiry_tolerance_ms,
            (one, other) => one == other,
        };
        let is_identical =
            matches!((&key.payload, payload), (Payload::Memory(one), Payload::Memory(other)) if one == other);
        if !is_identical && digest(&key.payload).is_none_or(|expected| digest(payload) != Some(expected)) {
            Some("the values differ")
        } else {
            (!is_same_expiry).then_some("the expiry times differ")
        }
    }
}
