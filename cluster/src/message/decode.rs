//! Message decoding. Whatever bytes a peer sends, decoding returns a message or an error, and never panics.
//! The memory that it allocates is bounded by the number of bytes received.

use gyre_storage::siblings::SiblingSet;
use gyre_storage::{
    Body, Cell, DeltaCursor, ElementKind, Hlc, KeyChange, KeyChanges, KeyCount, KeyRef, KeysPage, LiveKey,
    Patch, Projection, Record, Row, SlotSet, StringEncoding, UnixMillis,
};

use super::{
    CasMode, ClockReading, DecodeError, DigestScope, HintTargets, Levels, Message, Reason, RequestId,
    ScanRange, flag, kind, projection, reason,
};
use crate::level::{Consistency, Level, QuorumMode};
use crate::node::NodeId;
use crate::receipt::Receipt;
use crate::rmw::{Rmw, RmwError, RmwReply};
use crate::time::MonoMicros;
use crate::topology::DatabaseRange;
use crate::transaction::paxos::{PaxosReply, PaxosRequest};
use crate::transaction::{TransactionId, TransactionMembers};
use crate::wire::{Malformed, Reader};

impl<'a> Message<'a> {
    /// Decodes one message, which must occupy all of `bytes`.
    pub fn decode(bytes: &'a [u8]) -> Result<Message<'a>, DecodeError> {
        let mut reader = Reader::new(bytes);
        let message = read_message(&mut reader)?;
        if reader.is_empty() { Ok(message) } else { Err(DecodeError::Malformed) }
    }

    /// Given the first `bytes` of a message, returns its request ID if the message is a kind of request that
    /// can be large. The caller uses the ID to extend the request's deadline while the request is still being
    /// sent.
    pub fn large_request_id(bytes: &[u8]) -> Option<RequestId> {
        Message::request_id_if_kind(
            bytes,
            &[
                kind::APPLY,
                kind::MERGE_ROWS,
                kind::RMW,
                kind::CAS,
                kind::PREPARE,
                kind::STAGE,
                kind::RPC,
                kind::RUN_TRANSACTION,
                kind::SHIP,
            ],
        )
    }

    /// Given the first `bytes` of a message, returns its request ID if the message is a kind of reply that
    /// can be large. The caller uses the ID to extend the request's deadline while the reply is still
    /// arriving.
    pub fn large_reply_id(bytes: &[u8]) -> Option<RequestId> {
        Message::request_id_if_kind(bytes, &[kind::FOUND, kind::RMW_RESULT, kind::SCANNED, kind::RPC_REPLY])
    }

    fn request_id_if_kind(bytes: &[u8], kinds: &[u8]) -> Option<RequestId> {
        let (_, after_kind) = bytes.split_first().filter(|(kind, _)| kinds.contains(kind))?;
        after_kind.first_chunk().map(|request| RequestId(u64::from_le_bytes(*request)))
    }

    /// Whether `bytes` start with the kind byte of a [`Message::Ping`] or [`Message::Pong`].
    pub fn is_ping_or_pong(bytes: &[u8]) -> bool {
        matches!(bytes.first(), Some(&(kind::PING | kind::PONG)))
    }
}

impl From<Malformed> for DecodeError {
    fn from(_: Malformed) -> DecodeError {
        DecodeError::Malformed
    }
}

fn read_message<'a>(reader: &mut Reader<'a>) -> Result<Message<'a>, DecodeError> {
    let kind = reader.u8()?;
    Ok(match kind {
        kind::APPLY => {
            let request = read_request(reader)?;
            let (row, hints) = read_row(reader)?;
            Message::Apply { request, row, hints }
        }
        kind::APPLIED => Message::Applied { request: read_request(reader)? },
        kind::SUPERSEDED => Message::Superseded { request: read_request(reader)?, by_rmw: reader.bool()? },
        kind::CAS => {
            let (request, requested_at) = (read_request(reader)?, Hlc(reader.u64()?));
            let (expected_digest, index_and_mode) = (reader.u64()?, reader.u8()?);
            let primary_index = index_and_mode >> 4;
            let mode = match index_and_mode & 0xf {
                0 => CasMode::Store,
                1 => CasMode::Prepare,
                2 => CasMode::Repeat { ballot: Hlc(reader.u64()?) },
                _ => return Err(DecodeError::Malformed),
            };
            let quorum_mode = if reader.bool()? { QuorumMode::Strict } else { QuorumMode::Sloppy };
            match read_row(reader)? {
                (row, HintTargets::NONE) => Message::Cas {
                    request,
                    requested_at,
                    expected_digest,
                    mode,
                    primary_index,
                    quorum_mode,
                    row,
                },
                _ => return Err(DecodeError::Malformed),
            }
        }
        kind::CANCEL_CAS => Message::CancelCas {
            request: read_request(reader)?,
            ballot: Hlc(reader.u64()?),
            key: read_key(reader)?,
        },
        kind::CONFLICT => Message::Conflict { request: read_request(reader)? },
        kind::CAS_PREPARED => {
            Message::CasPrepared { request: read_request(reader)?, prepared_id: read_request(reader)? }
        }
        kind::CAS_DECISION => {
            let (request, prepared_id) = (read_request(reader)?, read_request(reader)?);
            Message::CasDecision { request, prepared_id, is_commit: reader.bool()? }
        }
        kind::PREPARE => Message::Prepare { request: read_request(reader)?, bytes: reader.take_remaining() },
        kind::STAGE => {
            let (request, transaction) = (read_request(reader)?, TransactionId(reader.version()?));
            Message::Stage { request, transaction, index: reader.u32()?, bytes: reader.take_remaining() }
        }
        kind::PREPARED => Message::Prepared { request: read_request(reader)? },
        kind::CANCEL => {
            Message::Cancel { request: read_request(reader)?, transaction: TransactionId(reader.version()?) }
        }
        kind::PAXOS => {
            let (request, transaction) = (read_request(reader)?, TransactionId(reader.version()?));
            let (step, members) = (PaxosRequest::read(reader)?, reader.option(TransactionMembers::read)?);
            Message::Paxos { request, transaction, step, members }
        }
        kind::VOTED => Message::Voted { request: read_request(reader)?, reply: PaxosReply::read(reader)? },
        kind::FORGET => Message::Forget { transaction: TransactionId(reader.version()?) },
        kind::READ => Message::Read {
            request: read_request(reader)?,
            level: read_level(reader)?,
            key: read_key(reader)?,
        },
        kind::DIGEST | kind::DIGEST_WITH_DELETIONS => Message::Digest {
            scope: if kind == kind::DIGEST { DigestScope::Contents } else { DigestScope::WithDeletions },
            request: read_request(reader)?,
            level: read_level(reader)?,
            key: read_key(reader)?,
        },
        kind::FOUND => Message::Found { request: read_request(reader)?, record: read_record(reader)? },
        kind::DIGEST_REPLY => Message::DigestReply { request: read_request(reader)?, digest: reader.u64()? },
        kind::MERGE_ROWS => Message::MergeRows {
            request: read_request(reader)?,
            key: read_key(reader)?,
            record: read_record(reader)?,
        },
        kind::RMW => {
            let (request, deadline) = (read_request(reader)?, UnixMillis(reader.u64()?));
            let requested_at = Hlc(reader.u64()?);
            let former_primary = Some(NodeId(reader.u64()?)).filter(|node| node.0 != 0);
            let may_fail_over = reader.bool()?;
            let (read, write) = (read_consistency(reader)?, read_level(reader)?);
            let levels = Levels { read, write: write.consistency, quorum_mode: write.quorum_mode };
            let key = read_key(reader)?;
            let rmw = Rmw::decode(reader.take_remaining())?;
            Message::Rmw { request, key, deadline, requested_at, former_primary, may_fail_over, levels, rmw }
        }
        kind::RMW_RESULT => Message::RmwResult {
            request: read_request(reader)?,
            receipt: reader.option(Receipt::read)?,
            result: read_rmw_result(reader)?,
        },
        kind::PRIORITY => Message::Priority {
            started_at: Hlc(reader.u64()?),
            sent_at: Hlc(reader.u64()?),
            key_hashes: reader.until_end(Reader::u64)?,
        },
        kind::FAILOVER => Message::Failover { key_hash: reader.u64()?, requested_at: Hlc(reader.u64()?) },
        kind::BUSY => Message::Busy { workers: reader.list(u16::MAX.into(), Reader::u16)? },
        kind::CLOSING => Message::Closing,
        kind::IN_PROGRESS => Message::InProgress { request: read_request(reader)? },
        kind::ROUTING_EPOCH => Message::RoutingEpoch { epoch: reader.u64()? },
        kind::FAILED => Message::Failed { request: read_request(reader)?, reason: read_reason(reader)? },
        kind::SCAN => Message::Scan { request: read_request(reader)?, range: read_scan_range(reader)? },
        kind::COUNT => Message::Count { request: read_request(reader)?, slots: read_slots(reader)? },
        kind::SCANNED => {
            let (request, next) = (read_request(reader)?, reader.option(Reader::u64)?);
            Message::Scanned { request, page: KeysPage { keys: read_live_keys(reader)?, next } }
        }
        kind::COUNTED => Message::Counted { request: read_request(reader)?, counts: read_counts(reader)? },
        kind::CLOCK_READ => Message::ClockRead { request: read_request(reader)? },
        kind::CLOCK_REPLY => {
            Message::ClockReply { request: read_request(reader)?, clock: Hlc(reader.u64()?) }
        }
        kind::FLUSH => Message::Flush {
            request: read_request(reader)?,
            databases: read_databases(reader)?,
            version: reader.version()?,
        },
        kind::FLUSHED => Message::Flushed { request: read_request(reader)? },
        kind::TOPOLOGY => Message::Topology { bytes: reader.take_remaining() },
        kind::BOOTSTRAP => Message::Bootstrap { bytes: reader.take_remaining() },
        kind::GOSSIP => Message::Gossip { bytes: reader.take_remaining() },
        kind::TOMBSTONE_GC => Message::TombstoneGc { bytes: reader.take_remaining() },
        kind::RING_PAXOS => Message::RingPaxos { bytes: reader.take_remaining() },
        kind::KEY_USAGE => Message::KeyUsage { bytes: reader.take_remaining() },
        kind::ANTI_ENTROPY => Message::AntiEntropy { bytes: reader.take_remaining() },
        kind::RPC => Message::Rpc { request: read_request(reader)?, bytes: reader.take_remaining() },
        kind::SHIP => Message::Ship { request: read_request(reader)?, bytes: reader.take_remaining() },
        kind::RUN_TRANSACTION => {
            Message::RunTransaction { request: read_request(reader)?, bytes: reader.take_remaining() }
        }
        kind::RPC_REPLY => {
            Message::RpcReply { request: read_request(reader)?, bytes: reader.take_remaining() }
        }
        kind::CHANGES_REQUEST => Message::ChangesRequest {
            requested_at: MonoMicros(reader.u64()?),
            run_id: reader.u64()?,
            from_sequence: reader.u64()?,
        },
        kind::CHANGES => Message::Changes {
            requested_at: MonoMicros(reader.u64()?),
            run_id: reader.u64()?,
            changes: read_changes(reader)?,
        },
        kind::PING => Message::Ping { nonce: reader.u64()? },
        kind::PONG => {
            let nonce = reader.u64()?;
            let reading =
                ClockReading { wall_us: reader.u64()?, cluster_time_us: reader.option(Reader::u64)? };
            Message::Pong { nonce, reading }
        }
        kind::STORE_HINT => {
            let (target, missed_version) = (NodeId(reader.u64()?), reader.version()?);
            Message::StoreHint { target, missed_version, key: read_key(reader)? }
        }
        unknown => return Err(DecodeError::UnknownKind(unknown)),
    })
}

/// Reads a row and its *hint targets*: the replicas for which the receiver must store a hint.
fn read_row<'a>(reader: &mut Reader<'a>) -> Result<(Row<'a>, HintTargets<'a>), Malformed> {
    let flags = reader.u8()?;
    let key = read_key(reader)?;
    let version = reader.version()?;
    let expiry = if flags & flag::EXPIRY != 0 { Some(UnixMillis(reader.u64()?)) } else { None };
    let hints = if flags & flag::HINT != 0 { read_hint_targets(reader)? } else { HintTargets::NONE };
    let (cell, body) = match flags & !flag::HINT {
        flag::TOMBSTONE => (Cell::Register, Body::Tombstone),
        flag::COUNTER => {
            let cell = Cell::Counter { actor: reader.u64()? };
            (cell, Body::Counter { base: reader.version()?, sum: reader.i64()? })
        }
        flag::SIBLINGS => {
            let cell = Cell::Siblings { actor: reader.u64()? };
            let (base, set) = (reader.version()?, reader.take_remaining());
            SiblingSet::decode(set)?;
            (cell, Body::Siblings { base, set })
        }
        flag::PATCH => {
            let patch = reader.take_remaining();
            Patch::decode(patch, version).ok_or(Malformed)?;
            (Cell::Patch, Body::Value(patch))
        }
        string_flags => {
            // The rotation moves the two bits of the string encoding to the lowest positions. Any
            // unexpected flag ends up in a higher bit and makes the code invalid, so the row is rejected.
            let encoding =
                StringEncoding::from_code((string_flags & !flag::EXPIRY).rotate_right(flag::ENCODING_SHIFT));
            (Cell::Register, Body::string(reader.take_remaining(), encoding.ok_or(Malformed)?))
        }
    };
    Ok((Row { key, cell, version, expiry, body }, hints))
}

/// Reads the hint targets of a row whose `HINT` flag is set. Such a row must have at least one target.
fn read_hint_targets<'a>(reader: &mut Reader<'a>) -> Result<HintTargets<'a>, Malformed> {
    let count = usize::from(reader.u8()?);
    let (ids, _) = reader.bytes(count * 8)?.as_chunks::<8>();
    HintTargets::new(ids).filter(|targets| !targets.is_empty()).ok_or(Malformed)
}

fn read_rmw_result(reader: &mut Reader<'_>) -> Result<Result<RmwReply, RmwError>, Malformed> {
    match reader.u8()? {
        0 => RmwReply::decode(reader.take_remaining()).map(Ok),
        1 => RmwError::from_code(reader.u8()?).map(Err),
        _ => Err(Malformed),
    }
}

fn read_reason(reader: &mut Reader<'_>) -> Result<Reason, Malformed> {
    let [code, needed, count] = reader.array()?;
    Ok(match code {
        reason::STORAGE => Reason::Storage,
        reason::LARGE_COLLECTION => Reason::LargeCollection,
        reason::OVERLOADED => Reason::Overloaded,
        reason::BUSY => Reason::Busy,
        reason::BLOCKED_BY_INTENT => Reason::BlockedByIntent,
        reason::DECLINED => Reason::Declined,
        reason::UNAVAILABLE => Reason::Unavailable { needed, alive: count },
        reason::TIMEOUT => Reason::Timeout { needed, acked: count },
        reason::DISK_FULL => Reason::DiskFull { needed, with_space: count },
        _ => return Err(Malformed),
    })
}

fn read_slots(reader: &mut Reader<'_>) -> Result<SlotSet, Malformed> {
    SlotSet::from_bytes(reader.take_remaining()).ok_or(Malformed)
}

fn read_counts(reader: &mut Reader<'_>) -> Result<Vec<KeyCount>, Malformed> {
    reader.until_end(|reader| {
        Ok(KeyCount { keys: reader.u64()?, expiring: reader.u64()?, ttl_sum_ms: reader.u64()? })
    })
}

/// Reads the changed keys of a [`Message::Changes`], up to the end of the message.
fn read_changes(reader: &mut Reader<'_>) -> Result<KeyChanges, Malformed> {
    let (next_position, is_list_complete) = (reader.u64()?, reader.bool()?);
    let mut changes = Vec::new();
    while is_list_complete && !reader.is_empty() {
        changes.push(KeyChange {
            db: reader.u8()?,
            key: read_u32_prefixed(reader)?.to_vec(),
            version: reader.version()?,
        });
    }
    Ok(KeyChanges { next_position, changes: is_list_complete.then_some(changes) })
}

fn read_scan_range(reader: &mut Reader<'_>) -> Result<ScanRange, Malformed> {
    Ok(ScanRange {
        db: reader.u8()?,
        from: reader.u64()?,
        end: reader.u64()?,
        keys_max: reader.u32()?,
        bytes_max: reader.u32()?,
    })
}

/// Reads keys up to the end of the message. Each key consumes input bytes, so the size of the message
/// bounds the allocation.
fn read_live_keys(reader: &mut Reader<'_>) -> Result<Vec<LiveKey>, Malformed> {
    reader.until_end(|reader| {
        let (name, digest) = (read_u32_prefixed(reader)?.to_vec(), reader.u64()?);
        let expiry = reader.option(Reader::u64)?.map(UnixMillis);
        // `kind` is the type of the collection, or `None` for a string. `None` is encoded with the code
        // of `ElementKind::Metadata`. That is unambiguous, because no collection has that type.
        let kind = ElementKind::from_code(reader.u8()?).filter(|kind| *kind != ElementKind::Metadata);
        Ok(LiveKey { name, digest, expiry, kind })
    })
}

fn read_request(reader: &mut Reader<'_>) -> Result<RequestId, Malformed> {
    reader.u64().map(RequestId)
}

fn read_key<'a>(reader: &mut Reader<'a>) -> Result<KeyRef<'a>, Malformed> {
    let (db, length) = (reader.u8()?, reader.u32()?);
    let key = reader.bytes((length & !(projection::WHOLE_IF_READY | projection::ELEMENTS)) as usize)?;
    let projection = match length & (projection::WHOLE_IF_READY | projection::ELEMENTS) {
        0 => Projection::Whole,
        projection::WHOLE_IF_READY => Projection::WholeIfReady,
        projection::ELEMENTS => Projection::Elements(read_u32_prefixed(reader)?),
        _ => match read_u32_prefixed(reader)? {
            [] => Projection::WholeUnlessPaged,
            cursor => DeltaCursor::decode(cursor).map(|_| Projection::Delta(cursor)).ok_or(Malformed)?,
        },
    };
    Ok(KeyRef::new(db, key).with_projection(projection))
}

fn read_record(reader: &mut Reader<'_>) -> Result<Record, Malformed> {
    Record::decode(reader.take_remaining()).map_err(|_| Malformed)
}

fn read_consistency(reader: &mut Reader<'_>) -> Result<Consistency, Malformed> {
    Consistency::from_byte(reader.u8()?).ok_or(Malformed)
}

fn read_level(reader: &mut Reader<'_>) -> Result<Level, Malformed> {
    Level::from_byte(reader.u8()?).ok_or(Malformed)
}

fn read_databases(reader: &mut Reader<'_>) -> Result<DatabaseRange, Malformed> {
    let databases = DatabaseRange { first: reader.u8()?, last: reader.u8()? };
    if databases.first <= databases.last { Ok(databases) } else { Err(Malformed) }
}

fn read_u32_prefixed<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let length = reader.u32()?;
    reader.bytes(usize::try_from(length).map_err(|_| Malformed)?)
}
