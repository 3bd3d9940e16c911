//! Message decoding. Bytes from a peer yield a message or an error, never a panic, and allocations are
//! bounded by the number of bytes received.

use gyre_storage::siblings::SiblingSet;
use gyre_storage::{
    Body, Cell, Change, Changes, Extent, Form, Hlc, KeyCount, KeyRef, KeysPage, Kind, LiveKey, Patch, Record,
    Row, SlotSet, UnixMillis, Version,
};

use super::{
    CasMode, ClockReading, DecodeError, HintTargets, Levels, Message, Reason, RequestId, ScanRange, extent,
    flag, kind, reason,
};
use crate::level::{Consistency, Level, Quorums};
use crate::modify::{Modify, ModifyError, ModifyReply};
use crate::node::NodeId;
use crate::receipt::Receipt;
use crate::time::MonoMicros;
use crate::topology::Databases;
use crate::transaction::paxos::{PaxosReply, PaxosRequest};
use crate::transaction::{Members, TransactionId};
use crate::wire::{self, Malformed};

impl<'a> Message<'a> {
    /// Decodes one message, which must occupy all of `bytes`.
    pub fn decode(bytes: &'a [u8]) -> Result<Message<'a>, DecodeError> {
        let mut reader = Reader { bytes };
        let message = reader.message()?;
        if reader.bytes.is_empty() { Ok(message) } else { Err(DecodeError::Malformed) }
    }

    /// The request ID of the message that starts with `bytes`, if it is a kind of request that may be large.
    pub fn question_in(bytes: &[u8]) -> Option<RequestId> {
        Message::request_in(
            bytes,
            &[
                kind::APPLY,
                kind::REPAIR,
                kind::MODIFY,
                kind::CHANGE,
                kind::PREPARE,
                kind::CHANNELS,
                kind::RUN,
            ],
        )
    }

    /// The request ID of the message that starts with `bytes`, if it is a kind of reply that may be large.
    pub fn answered_in(bytes: &[u8]) -> Option<RequestId> {
        Message::request_in(bytes, &[kind::FOUND, kind::MODIFIED, kind::SCANNED, kind::TOLD])
    }

    fn request_in(bytes: &[u8], kinds: &[u8]) -> Option<RequestId> {
        let (_, rest) = bytes.split_first().filter(|(kind, _)| kinds.contains(kind))?;
        rest.first_chunk().map(|request| RequestId(u64::from_le_bytes(*request)))
    }

    /// Whether `bytes` start with the kind of a [`Message::Ping`] or [`Message::Pong`].
    pub fn is_about_clocks(bytes: &[u8]) -> bool {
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
            kind::OVERTAKEN => Message::Overtaken { request: self.request()?, by_change: self.bool()? },
            kind::CHANGE => {
                let (request, asked_at) = (self.request()?, Hlc(self.u64()?));
                let made_from = self.u64()?;
                let mode = match self.u8()? {
                    0 => CasMode::Store,
                    1 => CasMode::Prepare,
                    2 => CasMode::Resolve,
                    _ => return Err(DecodeError::Malformed),
                };
                let quorums = if self.bool()? { Quorums::Strict } else { Quorums::Sloppy };
                match self.row()? {
                    (row, HintTargets::NONE) => {
                        Message::Change { request, asked_at, made_from, mode, quorums, row }
                    }
                    _ => return Err(DecodeError::Malformed),
                }
            }
            kind::APART => Message::Apart { request: self.request()? },
            kind::HELD => Message::Held { request: self.request()?, held: self.request()? },
            kind::SETTLE => {
                let (request, held) = (self.request()?, self.request()?);
                Message::Settle { request, held, is_decided: self.bool()? }
            }
            kind::PREPARE => Message::Prepare { request: self.request()?, bytes: self.rest() },
            kind::PREPARED => Message::Prepared { request: self.request()? },
            kind::CANCEL => {
                Message::Cancel { request: self.request()?, transaction: TransactionId(self.version()?) }
            }
            kind::PAXOS => {
                let (request, transaction) = (self.request()?, TransactionId(self.version()?));
                let (step, members) =
                    self.last(|reader| Ok((PaxosRequest::read(reader)?, reader.option(Members::read)?)))?;
                Message::Paxos { request, transaction, step, members }
            }
            kind::VOTED => Message::Voted { request: self.request()?, reply: self.last(PaxosReply::read)? },
            kind::FORGET => Message::Forget { transaction: TransactionId(self.version()?) },
            kind::READ => Message::Read { request: self.request()?, level: self.level()?, key: self.key()? },
            kind::DIGEST => {
                Message::Digest { request: self.request()?, level: self.level()?, key: self.key()? }
            }
            kind::FOUND => Message::Found { request: self.request()?, record: self.record()? },
            kind::DIGESTED => Message::Digested { request: self.request()?, digest: self.u64()? },
            kind::REPAIR => {
                Message::Repair { request: self.request()?, key: self.key()?, record: self.record()? }
            }
            kind::MODIFY => {
                let (request, deadline) = (self.request()?, UnixMillis(self.u64()?));
                let asked_at = Hlc(self.u64()?);
                let former_primary = Some(NodeId(self.u64()?)).filter(|node| node.0 != 0);
                let may_fail_over = self.bool()?;
                let (read, write) = (self.consistency()?, self.level()?);
                let levels = Levels { read, write: write.consistency, quorums: write.quorums };
                let key = self.key()?;
                let modify = Modify::decode(self.rest()).map_err(|_| DecodeError::Malformed)?;
                Message::Modify {
                    request,
                    key,
                    deadline,
                    asked_at,
                    former_primary,
                    may_fail_over,
                    levels,
                    modify,
                }
            }
            kind::MODIFIED => Message::Modified {
                request: self.request()?,
                receipt: self.receipt()?,
                result: self.modified()?,
            },
            kind::TAKE_OVER => Message::TakeOver { key_hash: self.u64()?, asked_at: Hlc(self.u64()?) },
            kind::CLOSING => Message::Closing,
            kind::UNDERWAY => Message::Underway { request: self.request()? },
            kind::ROUTED => Message::Routed { epoch: self.u64()? },
            kind::FAILED => Message::Failed { request: self.request()?, reason: self.reason()? },
            kind::SCAN => Message::Scan { request: self.request()?, range: self.range()? },
            kind::COUNT => Message::Count { request: self.request()?, slots: self.slots()? },
            kind::SCANNED => {
                let (request, next) = (self.request()?, self.option()?);
                Message::Scanned { request, page: KeysPage { keys: self.live_keys()?, next } }
            }
            kind::COUNTED => Message::Counted { request: self.request()?, counts: self.counts()? },
            kind::CLOCK_READ => Message::ClockRead { request: self.request()? },
            kind::CLOCK_REPLY => Message::ClockReply { request: self.request()?, clock: Hlc(self.u64()?) },
            kind::HORIZON => Message::Horizon {
                request: self.request()?,
                databases: self.databases()?,
                version: self.version()?,
            },
            kind::HORIZON_SET => Message::HorizonSet { request: self.request()? },
            kind::TOPOLOGY => Message::Topology { bytes: self.rest() },
            kind::FORMING => Message::Forming { bytes: self.rest() },
            kind::GOSSIP => Message::Gossip { bytes: self.rest() },
            kind::PURGE => Message::Purge { bytes: self.rest() },
            kind::DECIDE => Message::Decide { bytes: self.rest() },
            kind::USED => Message::Used { bytes: self.rest() },
            kind::EXCHANGE => Message::Exchange { bytes: self.rest() },
            kind::CHANNELS => Message::Channels { request: self.request()?, bytes: self.rest() },
            kind::RUN => Message::Run { request: self.request()?, bytes: self.rest() },
            kind::TOLD => Message::Told { request: self.request()?, bytes: self.rest() },
            kind::ASK_CHANGES => Message::AskChanges {
                asked_at: MonoMicros(self.u64()?),
                process: self.u64()?,
                from: self.u64()?,
            },
            kind::CHANGES => Message::Changes {
                asked_at: MonoMicros(self.u64()?),
                process: self.u64()?,
                changes: self.changes()?,
            },
            kind::PING => Message::Ping { nonce: self.u64()? },
            kind::PONG => {
                let nonce = self.u64()?;
                let reading = match self.bytes.is_empty() {
                    true => None,
                    false => Some(ClockReading { wall_us: self.u64()?, time_us: self.option()? }),
                };
                Message::Pong { nonce, reading }
            }
            kind::KEEP_HINT => {
                let (target, missed) = (NodeId(self.u64()?), self.version()?);
                Message::KeepHint { target, missed, key: self.key()? }
            }
            unknown => return Err(DecodeError::UnknownKind(unknown)),
        })
    }

    /// Reads a row and its hint targets.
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
                let (base, set) = (self.version()?, self.rest());
                SiblingSet::decode(set).map_err(|_| DecodeError::Malformed)?;
                (cell, Body::Siblings { base, set })
            }
            flag::PATCH => {
                let patch = self.rest();
                Patch::read(patch, version).ok_or(DecodeError::Malformed)?;
                (Cell::Patch, Body::Value(patch))
            }
            string => {
                // The rotation moves any other flag above the form's bits, which yields an invalid form code.
                let form = Form::of_code((string & !flag::EXPIRY).rotate_right(flag::FORM_SHIFT));
                (Cell::Register, Body::string(self.rest(), form.ok_or(DecodeError::Malformed)?))
            }
        };
        Ok((Row { key, cell, version, expiry, body }, hints))
    }

    /// The rest of the message, as `read` decodes it.
    fn last<T>(
        &mut self,
        read: impl FnOnce(&mut wire::Reader<'a>) -> Result<T, Malformed>,
    ) -> Result<T, DecodeError> {
        let mut reader = wire::Reader::new(self.rest());
        read(&mut reader).ok().filter(|_| reader.end().is_ok()).ok_or(DecodeError::Malformed)
    }

    /// Reads the hint targets. The flag promises at least one.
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

    fn modified(&mut self) -> Result<Result<ModifyReply, ModifyError>, DecodeError> {
        match self.u8()? {
            0 => ModifyReply::decode(self.rest()).map(Ok).map_err(|_| DecodeError::Malformed),
            1 => ModifyError::from_code(self.u8()?).map(Err).map_err(|_| DecodeError::Malformed),
            _ => Err(DecodeError::Malformed),
        }
    }

    fn reason(&mut self) -> Result<Reason, DecodeError> {
        let [code, needed, count] = self.array()?;
        Ok(match code {
            reason::STORAGE => Reason::Storage,
            reason::LARGE => Reason::Large,
            reason::OVERLOADED => Reason::Overloaded,
            reason::BUSY => Reason::Busy,
            reason::IN_DOUBT => Reason::InDoubt,
            reason::NOT_REPLICA => Reason::NotReplica,
            reason::UNAVAILABLE => Reason::Unavailable { needed, alive: count },
            reason::TIMEOUT => Reason::Timeout { needed, acked: count },
            reason::DISK_FULL => Reason::DiskFull { needed, taking: count },
            _ => return Err(DecodeError::Malformed),
        })
    }

    fn slots(&mut self) -> Result<SlotSet, DecodeError> {
        SlotSet::from_bytes(self.rest()).ok_or(DecodeError::Malformed)
    }

    fn counts(&mut self) -> Result<Vec<KeyCount>, DecodeError> {
        let mut counts = Vec::new();
        while !self.bytes.is_empty() {
            counts.push(KeyCount { keys: self.u64()?, expiring: self.u64()?, ttl_ms: self.u64()? });
        }
        Ok(counts)
    }

    /// Reads change log entries up to the end of the message.
    fn changes(&mut self) -> Result<Changes, DecodeError> {
        let (next, is_known) = (self.u64()?, self.bool()?);
        let mut changes = Vec::new();
        while is_known && !self.bytes.is_empty() {
            changes.push(Change { db: self.u8()?, key: self.sized()?.to_vec(), version: self.version()? });
        }
        Ok(Changes { next, known: is_known.then_some(changes) })
    }

    fn range(&mut self) -> Result<ScanRange, DecodeError> {
        Ok(ScanRange {
            db: self.u8()?,
            from: self.u64()?,
            end: self.u64()?,
            keys_max: u32::from_le_bytes(self.array()?),
            bytes_max: u32::from_le_bytes(self.array()?),
        })
    }

    /// Reads keys up to the end of the message. Each consumes input, which bounds the allocation.
    fn live_keys(&mut self) -> Result<Vec<LiveKey>, DecodeError> {
        let mut keys = Vec::new();
        while !self.bytes.is_empty() {
            let (name, digest) = (self.sized()?.to_vec(), self.u64()?);
            let expiry = self.option()?.map(UnixMillis);
            // `Kind::Head` is not a collection kind, and encodes `None`.
            let kind = Kind::of_code(self.u8()?).filter(|kind| *kind != Kind::Head);
            keys.push(LiveKey { name, digest, expiry, kind });
        }
        Ok(keys)
    }

    fn request(&mut self) -> Result<RequestId, DecodeError> {
        self.u64().map(RequestId)
    }

    fn key(&mut self) -> Result<KeyRef<'a>, DecodeError> {
        let (db, length) = (self.u8()?, u32::from_le_bytes(self.array()?));
        let key = self.take((length & !(extent::READY | extent::PLACES)) as usize)?;
        let extent = match length & (extent::READY | extent::PLACES) {
            0 => Extent::Whole,
            extent::READY => Extent::Ready,
            extent::PLACES => Extent::Places(self.sized()?),
            _ => return Err(DecodeError::Malformed),
        };
        Ok(KeyRef::new(db, key).to(extent))
    }

    fn record(&mut self) -> Result<Record, DecodeError> {
        Record::decode(self.rest()).map_err(|_| DecodeError::Malformed)
    }

    fn consistency(&mut self) -> Result<Consistency, DecodeError> {
        Consistency::from_byte(self.u8()?).ok_or(DecodeError::Malformed)
    }

    fn level(&mut self) -> Result<Level, DecodeError> {
        Level::from_byte(self.u8()?).ok_or(DecodeError::Malformed)
    }

    fn option(&mut self) -> Result<Option<u64>, DecodeError> {
        let (present, value) = (self.u8()?, self.u64()?);
        match present {
            0 if value == 0 => Ok(None),
            1 => Ok(Some(value)),
            _ => Err(DecodeError::Malformed),
        }
    }

    fn databases(&mut self) -> Result<Databases, DecodeError> {
        let databases = Databases { first: self.u8()?, last: self.u8()? };
        if databases.first <= databases.last { Ok(databases) } else { Err(DecodeError::Malformed) }
    }

    fn version(&mut self) -> Result<Version, DecodeError> {
        Ok(Version { hlc: Hlc(self.u64()?), node: self.u64()? })
    }

    fn sized(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = u32::from_le_bytes(self.array()?);
        self.take(usize::try_from(length).map_err(|_| DecodeError::Malformed)?)
    }

    fn rest(&mut self) -> &'a [u8] {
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
