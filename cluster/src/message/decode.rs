//! Message decoding. Whatever bytes a peer sends, decoding returns a message or an error, and never panics.
//! The memory that it allocates is bounded by the number of bytes received.

use gyre_storage::siblings::SiblingSet;
use gyre_storage::{
    Body, Cell, ElementKind, Hlc, KeyChange, KeyChanges, KeyCount, KeyRef, KeysPage, LiveKey, Patch,
    Projection, Record, Row, SlotSet, StringEncoding, UnixMillis, Version,
};

use super::{
    CasMode, ClockReading, DecodeError, HintTargets, Levels, Message, Reason, RequestId, ScanRange, flag,
    kind, projection, reason,
};
use crate::level::{Consistency, Level, QuorumMode};
use crate::node::NodeId;
use crate::receipt::Receipt;
use crate::rmw::{Rmw, RmwError, RmwReply};
use crate::time::MonoMicros;
use crate::topology::DatabaseRange;
use crate::transaction::paxos::{PaxosReply, PaxosRequest};
use crate::transaction::{TransactionId, TransactionMembers};
use crate::wire::{self, Malformed};

impl<'a> Message<'a> {
    /// Decodes one message, which must occupy all of `bytes`.
    pub fn decode(bytes: &'a [u8]) -> Result<Message<'a>, DecodeError> {
        let mut reader = Reader { bytes };
        let message = reader.message()?;
        if reader.bytes.is_empty() { Ok(message) } else { Err(DecodeError::Malformed) }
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
                kind::RPC,
                kind::RUN_TRANSACTION,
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

/// The unread remainder of a message.
struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    fn message(&mut self) -> Result<Message<'a>, DecodeError> {
        let kind = self.u8()?;
        Ok(match kind {
            kind::APPLY => {
                let request = self.request()?;
                let (row, hints) = self.row()?;
                Message::Apply { request, row, hints }
            }
            kind::APPLIED => Message::Applied { request: self.request()? },
            kind::SUPERSEDED => Message::Superseded { request: self.request()?, by_rmw: self.bool()? },
            kind::CAS => {
                let (request, requested_at) = (self.request()?, Hlc(self.u64()?));
                let expected_digest = self.u64()?;
                let mode = match self.u8()? {
                    0 => CasMode::Store,
                    1 => CasMode::Prepare,
                    2 => CasMode::Repeat,
                    _ => return Err(DecodeError::Malformed),
                };
                let quorum_mode = if self.bool()? { QuorumMode::Strict } else { QuorumMode::Sloppy };
                match self.row()? {
                    (row, HintTargets::NONE) => {
                        Message::Cas { request, requested_at, expected_digest, mode, quorum_mode, row }
                    }
                    _ => return Err(DecodeError::Malformed),
                }
            }
            kind::CONFLICT => Message::Conflict { request: self.request()? },
            kind::CAS_PREPARED => {
                Message::CasPrepared { request: self.request()?, prepared_id: self.request()? }
            }
            kind::CAS_DECISION => {
                let (request, prepared_id) = (self.request()?, self.request()?);
                Message::CasDecision { request, prepared_id, is_commit: self.bool()? }
            }
            kind::PREPARE => Message::Prepare { request: self.request()?, bytes: self.take_remaining() },
            kind::PREPARED => Message::Prepared { request: self.request()? },
            kind::CANCEL => {
                Message::Cancel { request: self.request()?, transaction: TransactionId(self.version()?) }
            }
            kind::PAXOS => {
                let (request, transaction) = (self.request()?, TransactionId(self.version()?));
                let (step, members) = self.decode_rest(|reader| {
                    Ok((PaxosRequest::read(reader)?, reader.option(TransactionMembers::read)?))
                })?;
                Message::Paxos { request, transaction, step, members }
            }
            kind::VOTED => {
                Message::Voted { request: self.request()?, reply: self.decode_rest(PaxosReply::read)? }
            }
            kind::FORGET => Message::Forget { transaction: TransactionId(self.version()?) },
            kind::READ => Message::Read { request: self.request()?, level: self.level()?, key: self.key()? },
            kind::DIGEST => {
                Message::Digest { request: self.request()?, level: self.level()?, key: self.key()? }
            }
            kind::FOUND => Message::Found { request: self.request()?, record: self.record()? },
            kind::DIGEST_REPLY => Message::DigestReply { request: self.request()?, digest: self.u64()? },
            kind::MERGE_ROWS => {
                Message::MergeRows { request: self.request()?, key: self.key()?, record: self.record()? }
            }
            kind::RMW => {
                let (request, deadline) = (self.request()?, UnixMillis(self.u64()?));
                let requested_at = Hlc(self.u64()?);
                let former_primary = Some(NodeId(self.u64()?)).filter(|node| node.0 != 0);
                let may_fail_over = self.bool()?;
                let (read, write) = (self.consistency()?, self.level()?);
                let levels = Levels { read, write: write.consistency, quorum_mode: write.quorum_mode };
                let key = self.key()?;
                let rmw = Rmw::decode(self.take_remaining()).map_err(|_| DecodeError::Malformed)?;
                Message::Rmw {
                    request,
                    key,
                    deadline,
                    requested_at,
                    former_primary,
                    may_fail_over,
                    levels,
                    rmw,
                }
            }
            kind::RMW_RESULT => Message::RmwResult {
                request: self.request()?,
                receipt: self.receipt()?,
                result: self.rmw_result()?,
            },
            kind::PRIORITY => Message::Priority {
                started_at: Hlc(self.u64()?),
                sent_at: Hlc(self.u64()?),
                key_hashes: self.key_hashes()?,
            },
            kind::FAILOVER => Message::Failover { key_hash: self.u64()?, requested_at: Hlc(self.u64()?) },
            kind::CLOSING => Message::Closing,
            kind::IN_PROGRESS => Message::InProgress { request: self.request()? },
            kind::ROUTING_EPOCH => Message::RoutingEpoch { epoch: self.u64()? },
            kind::FAILED => Message::Failed { request: self.request()?, reason: self.reason()? },
            kind::SCAN => Message::Scan { request: self.request()?, range: self.scan_range()? },
            kind::COUNT => Message::Count { request: self.request()?, slots: self.slots()? },
            kind::SCANNED => {
                let (request, next) = (self.request()?, self.optional_u64()?);
                Message::Scanned { request, page: KeysPage { keys: self.live_keys()?, next } }
            }
            kind::COUNTED => Message::Counted { request: self.request()?, counts: self.counts()? },
            kind::CLOCK_READ => Message::ClockRead { request: self.request()? },
            kind::CLOCK_REPLY => Message::ClockReply { request: self.request()?, clock: Hlc(self.u64()?) },
            kind::FLUSH => Message::Flush {
                request: self.request()?,
                databases: self.databases()?,
                version: self.version()?,
            },
            kind::FLUSHED => Message::Flushed { request: self.request()? },
            kind::TOPOLOGY => Message::Topology { bytes: self.take_remaining() },
            kind::BOOTSTRAP => Message::Bootstrap { bytes: self.take_remaining() },
            kind::GOSSIP => Message::Gossip { bytes: self.take_remaining() },
            kind::TOMBSTONE_GC => Message::TombstoneGc { bytes: self.take_remaining() },
            kind::RING_PAXOS => Message::RingPaxos { bytes: self.take_remaining() },
            kind::KEY_USAGE => Message::KeyUsage { bytes: self.take_remaining() },
            kind::ANTI_ENTROPY => Message::AntiEntropy { bytes: self.take_remaining() },
            kind::RPC => Message::Rpc { request: self.request()?, bytes: self.take_remaining() },
            kind::RUN_TRANSACTION => {
                Message::RunTransaction { request: self.request()?, bytes: self.take_remaining() }
            }
            kind::RPC_REPLY => Message::RpcReply { request: self.request()?, bytes: self.take_remaining() },
            kind::CHANGES_REQUEST => Message::ChangesRequest {
                requested_at: MonoMicros(self.u64()?),
                run_id: self.u64()?,
                from_sequence: self.u64()?,
            },
            kind::CHANGES => Message::Changes {
                requested_at: MonoMicros(self.u64()?),
                run_id: self.u64()?,
                changes: self.changes()?,
            },
            kind::PING => Message::Ping { nonce: self.u64()? },
            kind::PONG => {
                let nonce = self.u64()?;
                let reading = match self.bytes.is_empty() {
                    true => None,
                    false => {
                        Some(ClockReading { wall_us: self.u64()?, cluster_time_us: self.optional_u64()? })
                    }
                };
                Message::Pong { nonce, reading }
            }
            kind::STORE_HINT => {
                let (target, missed_version) = (NodeId(self.u64()?), self.version()?);
                Message::StoreHint { target, missed_version, key: self.key()? }
            }
            unknown => return Err(DecodeError::UnknownKind(unknown)),
        })
    }

    /// Reads a row and its *hint targets*: the replicas for which the receiver must store a hint.
    fn row(&mut self) -> Result<(Row<'a>, HintTargets<'a>), DecodeError> {
        let flags = self.u8()?;
        let key = self.key()?;
        let version = self.version()?;
        let expiry = if flags & flag::EXPIRY != 0 { Some(UnixMillis(self.u64()?)) } else { None };
        let hints = if flags & flag::HINT != 0 { self.hint_targets()? } else { HintTargets::NONE };
        let (cell, body) = match flags & !flag::HINT {
            flag::TOMBSTONE => (Cell::Register, Body::Tombstone),
            flag::COUNTER => {
                let cell = Cell::Counter { actor: self.u64()? };
                (cell, Body::Counter { base: self.version()?, sum: i64::from_le_bytes(self.array()?) })
            }
            flag::SIBLINGS => {
                let cell = Cell::Siblings { actor: self.u64()? };
                let (base, set) = (self.version()?, self.take_remaining());
                SiblingSet::decode(set).map_err(|_| DecodeError::Malformed)?;
                (cell, Body::Siblings { base, set })
            }
            flag::PATCH => {
                let patch = self.take_remaining();
                Patch::decode(patch, version).ok_or(DecodeError::Malformed)?;
                (Cell::Patch, Body::Value(patch))
            }
            string_flags => {
                // The rotation moves the two bits of the string encoding to the lowest positions. Any
                // unexpected flag ends up in a higher bit and makes the code invalid, so the row is rejected.
                let encoding = StringEncoding::from_code(
                    (string_flags & !flag::EXPIRY).rotate_right(flag::ENCODING_SHIFT),
                );
                (Cell::Register, Body::string(self.take_remaining(), encoding.ok_or(DecodeError::Malformed)?))
            }
        };
        Ok((Row { key, cell, version, expiry, body }, hints))
    }

    /// Decodes the rest of the message with `read`, which must consume all of it.
    fn decode_rest<T>(
        &mut self,
        read: impl FnOnce(&mut wire::Reader<'a>) -> Result<T, Malformed>,
    ) -> Result<T, DecodeError> {
        let mut reader = wire::Reader::new(self.take_remaining());
        read(&mut reader).ok().filter(|_| reader.expect_end().is_ok()).ok_or(DecodeError::Malformed)
    }

    /// Reads the hint targets of a row whose `HINT` flag is set. Such a row must have at least one target.
    fn hint_targets(&mut self) -> Result<HintTargets<'a>, DecodeError> {
        let count = usize::from(self.u8()?);
        let (ids, _) = self.take(count * 8)?.as_chunks::<8>();
        HintTargets::new(ids).filter(|targets| !targets.is_empty()).ok_or(DecodeError::Malformed)
    }

    fn receipt(&mut self) -> Result<Option<Receipt>, DecodeError> {
        match self.u8()? {
            0 => Ok(None),
            1 => {
                let receipt;
                (receipt, self.bytes) = Receipt::decode(self.bytes).map_err(|_| DecodeError::Malformed)?;
                Ok(Some(receipt))
            }
            _ => Err(DecodeError::Malformed),
        }
    }

    fn rmw_result(&mut self) -> Result<Result<RmwReply, RmwError>, DecodeError> {
        match self.u8()? {
            0 => RmwReply::decode(self.take_remaining()).map(Ok).map_err(|_| DecodeError::Malformed),
            1 => RmwError::from_code(self.u8()?).map(Err).map_err(|_| DecodeError::Malformed),
            _ => Err(DecodeError::Malformed),
        }
    }

    fn reason(&mut self) -> Result<Reason, DecodeError> {
        let [code, needed, count] = self.array()?;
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
            _ => return Err(DecodeError::Malformed),
        })
    }

    fn slots(&mut self) -> Result<SlotSet, DecodeError> {
        SlotSet::from_bytes(self.take_remaining()).ok_or(DecodeError::Malformed)
    }

    fn key_hashes(&mut self) -> Result<Vec<u64>, DecodeError> {
        let mut key_hashes = Vec::new();
        while !self.bytes.is_empty() {
            key_hashes.push(self.u64()?);
        }
        Ok(key_hashes)
    }

    fn counts(&mut self) -> Result<Vec<KeyCount>, DecodeError> {
        let mut counts = Vec::new();
        while !self.bytes.is_empty() {
            counts.push(KeyCount { keys: self.u64()?, expiring: self.u64()?, ttl_sum_ms: self.u64()? });
        }
        Ok(counts)
    }

    /// Reads the changed keys of a [`Message::Changes`], up to the end of the message.
    fn changes(&mut self) -> Result<KeyChanges, DecodeError> {
        let (next_position, is_list_complete) = (self.u64()?, self.bool()?);
        let mut changes = Vec::new();
        while is_list_complete && !self.bytes.is_empty() {
            changes.push(KeyChange {
                db: self.u8()?,
                key: self.length_prefixed()?.to_vec(),
                version: self.version()?,
            });
        }
        Ok(KeyChanges { next_position, changes: is_list_complete.then_some(changes) })
    }

    fn scan_range(&mut self) -> Result<ScanRange, DecodeError> {
        Ok(ScanRange {
            db: self.u8()?,
            from: self.u64()?,
            end: self.u64()?,
            keys_max: u32::from_le_bytes(self.array()?),
            bytes_max: u32::from_le_bytes(self.array()?),
        })
    }

    /// Reads keys up to the end of the message. Each key consumes input bytes, so the size of the message
    /// bounds the allocation.
    fn live_keys(&mut self) -> Result<Vec<LiveKey>, DecodeError> {
        let mut keys = Vec::new();
        while !self.bytes.is_empty() {
            let (name, digest) = (self.length_prefixed()?.to_vec(), self.u64()?);
            let expiry = self.optional_u64()?.map(UnixMillis);
            // `kind` is the type of the collection, or `None` for a string. `None` is encoded with the code
            // of `ElementKind::Metadata`. That is unambiguous, because no collection has that type.
            let kind = ElementKind::from_code(self.u8()?).filter(|kind| *kind != ElementKind::Metadata);
            keys.push(LiveKey { name, digest, expiry, kind });
        }
        Ok(keys)
    }

    fn request(&mut self) -> Result<RequestId, DecodeError> {
        self.u64().map(RequestId)
    }

    fn key(&mut self) -> Result<KeyRef<'a>, DecodeError> {
        let (db, length) = (self.u8()?, u32::from_le_bytes(self.array()?));
        let key = self.take((length & !(projection::WHOLE_IF_READY | projection::ELEMENTS)) as usize)?;
        let projection = match length & (projection::WHOLE_IF_READY | projection::ELEMENTS) {
            0 => Projection::Whole,
            projection::WHOLE_IF_READY => Projection::WholeIfReady,
            projection::ELEMENTS => Projection::Elements(self.length_prefixed()?),
            _ => return Err(DecodeError::Malformed),
        };
        Ok(KeyRef::new(db, key).with_projection(projection))
    }

    fn record(&mut self) -> Result<Record, DecodeError> {
        Record::decode(self.take_remaining()).map_err(|_| DecodeError::Malformed)
    }

    fn consistency(&mut self) -> Result<Consistency, DecodeError> {
        Consistency::from_byte(self.u8()?).ok_or(DecodeError::Malformed)
    }

    fn level(&mut self) -> Result<Level, DecodeError> {
        Level::from_byte(self.u8()?).ok_or(DecodeError::Malformed)
    }

    fn optional_u64(&mut self) -> Result<Option<u64>, DecodeError> {
        let (presence_byte, value) = (self.u8()?, self.u64()?);
        match presence_byte {
            0 if value == 0 => Ok(None),
            1 => Ok(Some(value)),
            _ => Err(DecodeError::Malformed),
        }
    }

    fn databases(&mut self) -> Result<DatabaseRange, DecodeError> {
        let databases = DatabaseRange { first: self.u8()?, last: self.u8()? };
        if databases.first <= databases.last { Ok(databases) } else { Err(DecodeError::Malformed) }
    }

    fn version(&mut self) -> Result<Version, DecodeError> {
        Ok(Version { hlc: Hlc(self.u64()?), node: self.u64()? })
    }

    fn length_prefixed(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = u32::from_le_bytes(self.array()?);
        self.take(usize::try_from(length).map_err(|_| DecodeError::Malformed)?)
    }

    fn take_remaining(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.bytes)
    }

    fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_le_bytes)
    }

    fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Malformed),
        }
    }

    fn u8(&mut self) -> Result<u8, DecodeError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, tail) = self.bytes.split_first_chunk().ok_or(DecodeError::Malformed)?;
        self.bytes = tail;
        Ok(*head)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        let (head, tail) = self.bytes.split_at_checked(length).ok_or(DecodeError::Malformed)?;
        self.bytes = tail;
        Ok(head)
    }
}
