//! Message encoding. A message is encoded as a *head*, which holds its small fields, followed by a *tail*,
//! which holds its potentially large data. The two are separate so that a sender can transmit the tail
//! without copying it.

use gyre_storage::{Body, Cell, KeyChange, KeyCount, KeyRef, LiveKey, Projection, Row, StringEncoding};

use super::{
    CasMode, DigestScope, HintTargets, Message, Reason, RequestId, ScanRange, flag, kind, projection, reason,
};
use crate::level::{Level, QuorumMode};
use crate::wire::{self, put_u64, put_version};

impl Message<'_> {
    /// Appends the message without its [`tail`](Message::tail) to `out`.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        match self {
            Message::Apply { request, row, hints } => {
                put_header(out, kind::APPLY, *request);
                put_row(out, row, *hints);
            }
            Message::Applied { request } => put_header(out, kind::APPLIED, *request),
            Message::Superseded { request, by_rmw } => {
                put_header(out, kind::SUPERSEDED, *request);
                out.push(u8::from(*by_rmw));
            }
            Message::Cas {
                request,
                requested_at,
                expected_digest,
                mode,
                primary_index,
                quorum_mode,
                row,
            } => {
                put_header(out, kind::CAS, *request);
                put_u64(out, requested_at.0);
                put_u64(out, *expected_digest);
                // One byte holds the primary's index in its high four bits, and the mode in its low four bits.
                debug_assert!(*primary_index < 16);
                let index_bits = primary_index << 4;
                match mode {
                    CasMode::Store => out.push(index_bits),
                    CasMode::Prepare => out.push(index_bits | 1),
                    CasMode::Repeat { ballot } => {
                        out.push(index_bits | 2);
                        put_u64(out, ballot.0);
                    }
                }
                out.push(u8::from(*quorum_mode == QuorumMode::Strict));
                put_row(out, row, HintTargets::NONE);
            }
            Message::CancelCas { request, ballot, key } => {
                put_header(out, kind::CANCEL_CAS, *request);
                put_u64(out, ballot.0);
                put_key(out, key);
            }
            Message::Conflict { request } => put_header(out, kind::CONFLICT, *request),
            Message::CasPrepared { request, prepared_id } => {
                put_header(out, kind::CAS_PREPARED, *request);
                put_u64(out, prepared_id.0);
            }
            Message::CasDecision { request, prepared_id, is_commit } => {
                put_header(out, kind::CAS_DECISION, *request);
                put_u64(out, prepared_id.0);
                out.push(u8::from(*is_commit));
            }
            Message::Prepare { request, .. } => put_header(out, kind::PREPARE, *request),
            Message::Stage { request, transaction, index, .. } => {
                put_header(out, kind::STAGE, *request);
                put_version(out, transaction.0);
                out.extend_from_slice(&index.to_le_bytes());
            }
            Message::Prepared { request } => put_header(out, kind::PREPARED, *request),
            Message::Cancel { request, transaction } => {
                put_header(out, kind::CANCEL, *request);
                put_version(out, transaction.0);
            }
            Message::Paxos { request, transaction, step, members } => {
                put_header(out, kind::PAXOS, *request);
                put_version(out, transaction.0);
                step.put(out);
                wire::put_option(out, members.as_ref(), |out, members| members.put(out));
            }
            Message::Voted { request, reply } => {
                put_header(out, kind::VOTED, *request);
                reply.put(out);
            }
            Message::Forget { transaction } => {
                out.push(kind::FORGET);
                put_version(out, transaction.0);
            }
            Message::Read { request, level, key } => put_read(out, kind::READ, *request, *level, key),
            Message::Digest { request, level, scope, key } => {
                let kind = match scope {
                    DigestScope::Contents => kind::DIGEST,
                    DigestScope::WithDeletions => kind::DIGEST_WITH_DELETIONS,
                };
                put_read(out, kind, *request, *level, key);
            }
            Message::Found { request, .. } => put_header(out, kind::FOUND, *request),
            Message::DigestReply { request, digest } => {
                put_header(out, kind::DIGEST_REPLY, *request);
                put_u64(out, *digest);
            }
            Message::MergeRows { request, key, .. } => {
                put_header(out, kind::MERGE_ROWS, *request);
                put_key(out, key);
            }
            Message::Rmw {
                request,
                key,
                deadline,
                requested_at,
                former_primary,
                may_fail_over,
                levels,
                rmw,
            } => {
                put_header(out, kind::RMW, *request);
                put_u64(out, deadline.0);
                put_u64(out, requested_at.0);
                put_u64(out, former_primary.map_or(0, |node| node.0));
                out.push(u8::from(*may_fail_over));
                out.push(levels.read.to_byte());
                out.push(levels.write_level().to_byte());
                put_key(out, key);
                rmw.encode(out);
            }
            Message::RmwResult { request, receipt, result } => {
                put_header(out, kind::RMW_RESULT, *request);
                crate::wire::put_option(out, *receipt, |out, receipt| receipt.encode(out));
                match result {
                    Ok(reply) => {
                        out.push(0);
                        reply.encode(out);
                    }
                    Err(error) => {
                        out.push(1);
                        out.push(*error as u8);
                    }
                }
            }
            Message::Failover { key_hash, requested_at } => {
                out.push(kind::FAILOVER);
                put_u64(out, *key_hash);
                put_u64(out, requested_at.0);
            }
            Message::Priority { started_at, sent_at, key_hashes } => {
                out.push(kind::PRIORITY);
                put_u64(out, started_at.0);
                put_u64(out, sent_at.0);
                key_hashes.iter().for_each(|key_hash| put_u64(out, *key_hash));
            }
            Message::Busy { workers } => {
                out.push(kind::BUSY);
                crate::wire::put_count(out, workers.len());
                out.extend(workers.iter().flat_map(|worker| worker.to_le_bytes()));
            }
            Message::Closing => out.push(kind::CLOSING),
            Message::InProgress { request } => put_header(out, kind::IN_PROGRESS, *request),
            Message::Failed { request, reason } => put_failed(out, *request, *reason),
            Message::Scan { request, range } => put_scan(out, *request, range),
            Message::Count { request, slots } => {
                put_header(out, kind::COUNT, *request);
                out.extend_from_slice(&slots.to_bytes());
            }
            Message::Scanned { request, page } => {
                put_header(out, kind::SCANNED, *request);
                wire::put_option(out, page.next, put_u64);
                for LiveKey { name, digest, expiry, kind } in &page.keys {
                    put_bytes(out, name);
                    put_u64(out, *digest);
                    wire::put_option(out, expiry.map(|at| at.0), put_u64);
                    out.push(kind.map_or(0, |kind| kind as u8));
                }
            }
            Message::Counted { request, counts } => {
                put_header(out, kind::COUNTED, *request);
                for KeyCount { keys, expiring, ttl_sum_ms } in counts {
                    [keys, expiring, ttl_sum_ms].into_iter().for_each(|number| put_u64(out, *number));
                }
            }
            Message::ClockRead { request } => put_header(out, kind::CLOCK_READ, *request),
            Message::ClockReply { request, clock } => {
                put_header(out, kind::CLOCK_REPLY, *request);
                put_u64(out, clock.0);
            }
            Message::Flush { request, databases, version } => {
                put_header(out, kind::FLUSH, *request);
                out.extend([databases.first, databases.last]);
                put_version(out, *version);
            }
            Message::Flushed { request } => put_header(out, kind::FLUSHED, *request),
            Message::RoutingEpoch { epoch } => put_header(out, kind::ROUTING_EPOCH, RequestId(*epoch)),
            Message::Topology { .. } => out.push(kind::TOPOLOGY),
            Message::Bootstrap { .. } => out.push(kind::BOOTSTRAP),
            Message::Gossip { .. } => out.push(kind::GOSSIP),
            Message::TombstoneGc { .. } => out.push(kind::TOMBSTONE_GC),
            Message::RingPaxos { .. } => out.push(kind::RING_PAXOS),
            Message::KeyUsage { .. } => out.push(kind::KEY_USAGE),
            Message::AntiEntropy { .. } => out.push(kind::ANTI_ENTROPY),
            Message::Rpc { request, .. } => put_header(out, kind::RPC, *request),
            Message::RpcReply { request, .. } => put_header(out, kind::RPC_REPLY, *request),
            Message::Ship { request, .. } => put_header(out, kind::SHIP, *request),
            Message::RunTransaction { request, .. } => put_header(out, kind::RUN_TRANSACTION, *request),
            Message::ChangesRequest { requested_at, run_id, from_sequence } => {
                out.push(kind::CHANGES_REQUEST);
                [requested_at.0, *run_id, *from_sequence].into_iter().for_each(|number| put_u64(out, number));
            }
            Message::Changes { requested_at, run_id, changes } => {
                out.push(kind::CHANGES);
                [requested_at.0, *run_id, changes.next_position]
                    .into_iter()
                    .for_each(|number| put_u64(out, number));
                out.push(u8::from(changes.changes.is_some()));
                for KeyChange { db, key, version } in changes.changes.iter().flatten() {
                    out.push(*db);
                    put_bytes(out, key);
                    put_version(out, *version);
                }
            }
            Message::Ping { nonce } => put_header(out, kind::PING, RequestId(*nonce)),
            Message::Pong { nonce, reading } => {
                put_header(out, kind::PONG, RequestId(*nonce));
                put_u64(out, reading.wall_us);
                wire::put_option(out, reading.cluster_time_us, put_u64);
            }
            Message::StoreHint { target, key, missed_version } => {
                out.push(kind::STORE_HINT);
                put_u64(out, target.0);
                put_version(out, *missed_version);
                put_key(out, key);
            }
        }
    }

    /// The bytes after the head: the message's value, record or opaque payload. The tail is empty if the
    /// message has none of these.
    pub fn tail(&self) -> &[u8] {
        match self {
            Message::Apply { row, .. } | Message::Cas { row, .. } => match row.body {
                Body::Value(value)
                | Body::ValueWithEncoding(_, value)
                | Body::Siblings { set: value, .. } => value,
                Body::Tombstone | Body::Counter { .. } => &[],
            },
            Message::Found { record, .. } | Message::MergeRows { record, .. } => record.encoded(),
            Message::Topology { bytes }
            | Message::Bootstrap { bytes }
            | Message::Gossip { bytes }
            | Message::AntiEntropy { bytes }
            | Message::TombstoneGc { bytes }
            | Message::RingPaxos { bytes }
            | Message::KeyUsage { bytes }
            | Message::Rpc { bytes, .. }
            | Message::Prepare { bytes, .. }
            | Message::Stage { bytes, .. }
            | Message::RunTransaction { bytes, .. }
            | Message::Ship { bytes, .. }
            | Message::RpcReply { bytes, .. } => bytes,
            _ => &[],
        }
    }

    /// Appends the whole message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_head(out);
        out.extend_from_slice(self.tail());
    }
}

/// Writes a byte of flags, the row, and the nodes in `hints`. The row's value or sibling set is omitted,
/// because it is the message's tail.
fn put_row(out: &mut Vec<u8>, row: &Row<'_>, hints: HintTargets<'_>) {
    let body_flags = match row.body {
        _ if row.cell == Cell::Patch => flag::PATCH,
        Body::Tombstone => flag::TOMBSTONE,
        Body::Value(_) => 0,
        Body::ValueWithEncoding(encoding, _) => StringEncoding::code(Some(encoding)) << flag::ENCODING_SHIFT,
        Body::Counter { .. } => flag::COUNTER,
        Body::Siblings { .. } => flag::SIBLINGS,
    };
    let expiry = if row.expiry.is_some() { flag::EXPIRY } else { 0 };
    let hint_flag = if hints.is_empty() { 0 } else { flag::HINT };
    out.push(body_flags | expiry | hint_flag);
    put_key(out, &row.key);
    put_version(out, row.version);
    if let Some(expiry) = row.expiry {
        put_u64(out, expiry.0);
    }
    if !hints.is_empty() {
        out.push(u8::try_from(hints.ids().len()).unwrap_or(u8::MAX));
        out.extend_from_slice(hints.ids().as_flattened());
    }
    match (row.cell, row.body) {
        (Cell::Counter { actor }, Body::Counter { base, sum }) => {
            put_u64(out, actor);
            put_version(out, base);
            out.extend_from_slice(&sum.to_le_bytes());
        }
        (Cell::Siblings { actor }, Body::Siblings { base, .. }) => {
            put_u64(out, actor);
            put_version(out, base);
        }
        _ => {}
    }
}

fn put_failed(out: &mut Vec<u8>, request: RequestId, reason: Reason) {
    put_header(out, kind::FAILED, request);
    let (code, needed, count) = match reason {
        Reason::Storage => (reason::STORAGE, 0, 0),
        Reason::LargeCollection => (reason::LARGE_COLLECTION, 0, 0),
        Reason::Overloaded => (reason::OVERLOADED, 0, 0),
        Reason::Busy => (reason::BUSY, 0, 0),
        Reason::BlockedByIntent => (reason::BLOCKED_BY_INTENT, 0, 0),
        Reason::Declined => (reason::DECLINED, 0, 0),
        Reason::Unavailable { needed, alive } => (reason::UNAVAILABLE, needed, alive),
        Reason::Timeout { needed, acked } => (reason::TIMEOUT, needed, acked),
        Reason::DiskFull { needed, with_space } => (reason::DISK_FULL, needed, with_space),
    };
    out.extend_from_slice(&[code, needed, count]);
}

fn put_scan(out: &mut Vec<u8>, request: RequestId, range: &ScanRange) {
    put_header(out, kind::SCAN, request);
    out.push(range.db);
    put_u64(out, range.from);
    put_u64(out, range.end);
    out.extend_from_slice(&range.keys_max.to_le_bytes());
    out.extend_from_slice(&range.bytes_max.to_le_bytes());
}

/// Writes the kind byte and the request ID. If a message starts with a `u64` that is not a request ID, such
/// as an epoch or a nonce, the caller passes that number as `request`, because the encoding is the same.
fn put_header(out: &mut Vec<u8>, kind: u8, request: RequestId) {
    out.push(kind);
    put_u64(out, request.0);
}

fn put_read(out: &mut Vec<u8>, kind: u8, request: RequestId, level: Level, key: &KeyRef<'_>) {
    put_header(out, kind, request);
    out.push(level.to_byte());
    put_key(out, key);
}

fn put_key(out: &mut Vec<u8>, key: &KeyRef<'_>) {
    out.push(key.db);
    let projection = match key.projection {
        Projection::Whole => 0,
        Projection::WholeIfReady => projection::WHOLE_IF_READY,
        Projection::Elements(_) => projection::ELEMENTS,
        Projection::WholeUnlessPaged | Projection::Delta(_) => projection::DELTA,
    };
    out.extend_from_slice(&(length_field(key.key) | projection).to_le_bytes());
    out.extend_from_slice(key.key);
    match key.projection {
        Projection::Elements(bytes) | Projection::Delta(bytes) => put_bytes(out, bytes),
        Projection::WholeUnlessPaged => put_bytes(out, &[]),
        Projection::Whole | Projection::WholeIfReady => {}
    }
}

/// Writes length-prefixed bytes.
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&length_field(bytes).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// The length of `bytes`, for a length field. [`put_key`] uses the two highest bits of that field as flags. A
/// key's length never needs those bits, because a key is [limited](crate::rmw::limits::KEY_BYTES_MAX) to far
/// fewer than 2^30 bytes.
fn length_field(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}
