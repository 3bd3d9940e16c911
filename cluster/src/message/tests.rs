//! Tests that the messages between nodes round-trip through their encoding, and that no input makes the
//! decoder panic.

use gyre_storage::siblings::{Dot, Sibling, SiblingSet, VersionVector};
use gyre_storage::{
    Body, Cell, ElementKind, Hlc, KeyChange, KeyChanges, KeyCount, KeyRef, KeysPage, LiveKey, Projection,
    Record, Row, Slot, SlotRange, SlotSet, StringEncoding, UnixMillis, Version,
};
use proptest::prelude::*;

use super::{
    CasMode, ClockReading, DecodeError, DigestScope, HintTargets, Levels, Message, Reason, RequestId,
    ScanRange,
};
use crate::level::Level;
use crate::level::{Consistency, QuorumMode};
use crate::node::NodeId;
use crate::rmw::context::CausalContext;
use crate::rmw::{Rmw, RmwError, RmwReply};
use crate::time::MonoMicros;
use crate::topology::DatabaseRange;
use crate::transaction::paxos::{Ballot, Decision, PaxosReply, PaxosRequest, Vote};
use crate::transaction::{TransactionId, TransactionMembers};

fn encoded(message: &Message<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

fn version() -> impl Strategy<Value = Version> {
    (any::<u64>(), any::<u64>()).prop_map(|(hlc, node)| Version { hlc: Hlc(hlc), node })
}

fn record() -> impl Strategy<Value = Record> {
    let register = (version(), any::<Option<u64>>(), prop::option::of(bytes()));
    let counters = prop::collection::vec((any::<u64>(), version(), version(), any::<i64>()), 0..3);
    let siblings = prop::collection::vec((1..u64::MAX, version(), version(), bytes()), 0..3);
    (prop::option::of(register), counters, siblings).prop_map(|(register, counters, siblings)| {
        let register = register.map_or(Record::ABSENT, |(version, expiry, value)| {
            let expiry = expiry.filter(|_| value.is_some()).map(UnixMillis);
            Record::from_register(version, expiry, value.as_deref())
        });
        let with_counters = counters.into_iter().fold(register, |record, (actor, version, base, sum)| {
            record.merge(&Record::from_row(&Row {
                key: KeyRef::new(0, b""),
                cell: Cell::Counter { actor },
                version,
                expiry: None,
                body: Body::Counter { base, sum },
            }))
        });
        siblings.into_iter().fold(with_counters, |record, (actor, version, base, value)| {
            record.merge(&Record::from_row(&Row {
                key: KeyRef::new(0, b""),
                cell: Cell::Siblings { actor },
                version,
                expiry: None,
                body: Body::Siblings { base, set: &encoded_sibling_set(actor, &value) },
            }))
        })
    })
}

/// An encoded sibling set with one value.
fn encoded_sibling_set(actor: u64, value: &[u8]) -> Vec<u8> {
    let mut set = SiblingSet::default();
    set.put(Sibling::new(Dot { timestamp: 7, actor }, None, value));
    let mut bytes = Vec::new();
    set.encode(&mut bytes);
    bytes
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), 0..40)
}

/// The random values from which [`with_message`] builds a message. The first value is a number that selects
/// the kind of message, and the remaining values fill the message's fields. Some numbers stand for several
/// kinds of message. In that case, the remaining values also determine which of those kinds is built.
type MessageInputs = (u8, u64, (u8, Vec<u8>), Record, Version, (Vec<u8>, Option<u64>, bool, u64));

fn message_inputs() -> impl Strategy<Value = MessageInputs> {
    let other_fields = (bytes(), any::<Option<u64>>(), any::<bool>(), any::<u64>());
    (0u8..36, any::<u64>(), (any::<u8>(), bytes()), record(), version(), other_fields)
}

/// Builds a message from `inputs` and passes it to `check`. The message cannot be returned, because it
/// borrows from local variables.
fn with_message(inputs: &MessageInputs, check: impl FnOnce(Message<'_>)) {
    let (kind, id, (db, key), record, version, (value, optional_number, flag, number)) = inputs;
    let (request, key, version) = (RequestId(*id), KeyRef::new(*db, key), *version);
    let range = ScanRange { db: *db, from: *id, end: *number, keys_max: 7, bytes_max: u32::MAX };
    let row = |cell, body, expiry| Row { key, cell, version, expiry, body };
    let expiry = optional_number.map(UnixMillis);
    let target_ids = vec![number.to_le_bytes(); value.len() % 8];
    let hints = HintTargets::new(&target_ids).unwrap();
    let counter = Body::Counter { base: version, sum: -1 };
    let sibling_set = encoded_sibling_set(number | 1, value);
    let mut context = Vec::new();
    let mut version_vector = VersionVector::default();
    version_vector.observe(Dot { timestamp: number | 1, actor: *id });
    CausalContext { base: version, seen_writes: version_vector }.encode(&mut context);
    check(match kind {
        0 => {
            let encoding = [None, Some(StringEncoding::Embstr), Some(StringEncoding::Raw)][value.len() % 3];
            let row = row(Cell::Register, Body::string(value, encoding), expiry);
            Message::Apply { request, row, hints }
        }
        1 => {
            let row = row(Cell::Register, Body::Tombstone, None);
            Message::Apply { request, row, hints }
        }
        2 => {
            let row = row(Cell::Counter { actor: *number }, counter, None);
            Message::Apply { request, row, hints }
        }
        3 if *flag => Message::CancelCas { request, ballot: Hlc(*number), key },
        3 => Message::Applied { request },
        4 if *flag => Message::Superseded { request, by_rmw: value.is_empty() },
        4 => Message::Read {
            request,
            level: Level::strict(Consistency::All),
            key: key.with_projection(if value.is_empty() {
                Projection::WholeIfReady
            } else {
                Projection::Elements(value)
            }),
        },
        5 => Message::Found { request, record: record.clone() },
        6 if *flag => Message::Conflict { request },
        6 => {
            let scope = if *flag { DigestScope::Contents } else { DigestScope::WithDeletions };
            Message::Digest { request, level: Consistency::Quorum.into(), scope, key }
        }
        7 if *flag => {
            let row = row(Cell::Register, Body::Value(value), expiry);
            let mode = [CasMode::Store, CasMode::Prepare, CasMode::Repeat { ballot: Hlc(*number) }]
                [usize::try_from(*number % 3).unwrap()];
            let requested_at = Hlc(*id);
            Message::Cas {
                request,
                requested_at,
                expected_digest: *number,
                mode,
                primary_index: u8::try_from(*id % 13).unwrap(),
                quorum_mode: QuorumMode::Strict,
                row,
            }
        }
        7 => Message::DigestReply { request, digest: *number },
        8 => Message::MergeRows { request, key, record: record.clone() },
        9 => {
            let quorum_mode = if *flag { QuorumMode::Strict } else { QuorumMode::Sloppy };
            let levels = Levels { read: Consistency::One, write: Consistency::All, quorum_mode };
            Message::Rmw {
                request,
                key,
                deadline: UnixMillis(*number),
                requested_at: Hlc(*id),
                former_primary: expiry.is_none().then_some(NodeId(7)),
                may_fail_over: expiry.is_some(),
                levels,
                rmw: Rmw::Append { value, bytes_max: 100 },
            }
        }
        10 => Message::RmwResult {
            request,
            receipt: Some(crate::receipt::Receipt::finalized(2)),
            result: Ok(RmwReply::Bytes(value.clone())),
        },
        11 if *flag => Message::CasPrepared { request, prepared_id: RequestId(*number) },
        12 if *flag && expiry.is_none() => {
            Message::CasDecision { request, prepared_id: RequestId(*number), is_commit: value.is_empty() }
        }
        11 => Message::RmwResult { request, receipt: None, result: Err(RmwError::Overflow) },
        12 if *flag => Message::RoutingEpoch { epoch: *number },
        12 => Message::Failed { request, reason: Reason::Storage },
        13 if *flag => Message::Failed { request, reason: Reason::DiskFull { needed: *db, with_space: 1 } },
        13 => Message::Failed { request, reason: Reason::Unavailable { needed: *db, alive: 1 } },
        14 if expiry.is_none() => Message::Priority {
            started_at: Hlc(*id),
            sent_at: Hlc(*number),
            key_hashes: vec![*number; usize::from(*db % 3)],
        },
        14 if *flag => Message::Failover { key_hash: *number, requested_at: Hlc(*id) },
        15 if *flag && expiry.is_none() => Message::Busy { workers: vec![1, u16::from(*db)] },
        15 if *flag => Message::Closing,
        14 => Message::Failed { request, reason: Reason::Timeout { needed: 2, acked: *db } },
        15 if key.key.is_empty() => Message::Failed { request, reason: Reason::Busy },
        15 if expiry.is_none() => Message::Failed { request, reason: Reason::BlockedByIntent },
        15 => Message::Failed { request, reason: Reason::Declined },
        16 if *flag => Message::InProgress { request },
        16 => Message::Failed { request, reason: Reason::Overloaded },
        17 => Message::Scan { request, range },
        18 => {
            let key = LiveKey {
                name: value.clone(),
                digest: *number,
                expiry,
                kind: ElementKind::from_code(number.to_le_bytes()[0] % 4 + 1),
            };
            Message::Scanned {
                request,
                page: KeysPage { keys: vec![key; usize::from(*flag) * 3], next: *optional_number },
            }
        }
        19 => {
            let slot = Slot::from(*db);
            Message::Count {
                request,
                slots: SlotSet::from_ranges(&[SlotRange { first: slot / 2, last: slot }]),
            }
        }
        20 => {
            let count = KeyCount { keys: *number, expiring: *id, ttl_sum_ms: 3 };
            Message::Counted { request, counts: vec![count; usize::from(*db)] }
        }
        21 if *flag => {
            Message::ChangesRequest { requested_at: MonoMicros(*id), run_id: *number, from_sequence: 7 }
        }
        22 if *flag => {
            let change = |name: u64| KeyChange { db: *db, key: name.to_string().into(), version };
            let changed_keys = optional_number.map(|name| vec![change(name); usize::from(*db)]);
            let changes = KeyChanges { next_position: *number, changes: changed_keys };
            Message::Changes { requested_at: MonoMicros(*id), run_id: 3, changes }
        }
        21 => Message::ClockRead { request },
        22 => Message::ClockReply { request, clock: Hlc(*number) },
        23 => {
            let databases = DatabaseRange { first: db / 2, last: *db };
            Message::Flush { request, databases, version }
        }
        24 => Message::Flushed { request },
        25 if *flag => Message::Rpc { request, bytes: value },
        26 if *flag => Message::RpcReply { request, bytes: value },
        25 => Message::Topology { bytes: value },
        26 => Message::Bootstrap { bytes: value },
        27 => Message::Gossip { bytes: value },
        28 => Message::Ping { nonce: *number },
        29 if *flag => Message::RingPaxos { bytes: value },
        29 => Message::StoreHint { target: NodeId(*number), key, missed_version: version },
        30 if *flag => Message::TombstoneGc { bytes: value },
        30 if number % 2 == 0 => Message::KeyUsage { bytes: value },
        30 => Message::AntiEntropy { bytes: value },
        31 => {
            let body = Body::Siblings { base: version, set: &sibling_set };
            let row = row(Cell::Siblings { actor: *number }, body, None);
            Message::Apply { request, row, hints }
        }
        32 => {
            let levels = Levels::from((Consistency::Quorum, Consistency::One));
            let rmw = match flag {
                true => Rmw::SetSibling { context: &context, value, expiry },
                false => Rmw::DeleteSiblings { context: &context },
            };
            let (deadline, requested_at) = (UnixMillis(0), Hlc(*number));
            Message::Rmw {
                request,
                key,
                deadline,
                requested_at,
                former_primary: None,
                may_fail_over: true,
                levels,
                rmw,
            }
        }
        34 if *flag => Message::RunTransaction { request, bytes: value },
        34 if db % 2 == 1 => Message::Ship { request, bytes: value },
        34 => Message::Prepare { request, bytes: &context },
        33 => {
            let (transaction, ballot) = (TransactionId(version), Ballot { round: u32::from(*db), node: *id });
            let decision = if *flag { Decision::Commit } else { Decision::Abort };
            let nodes = vec![NodeId(*id), NodeId(*number)];
            let members = optional_number.map(|epoch| TransactionMembers {
                timeout_extension_ms: 7,
                acceptors: nodes.clone(),
                nodes,
                slot: 7,
                epoch,
            });
            let paxos_request = |step| Message::Paxos { request, transaction, step, members };
            let (paxos_reply, vote) = (|reply| Message::Voted { request, reply }, Vote { ballot, decision });
            match number % 12 {
                0 => Message::Prepared { request },
                1 => Message::Cancel { request, transaction },
                2 => Message::Forget { transaction },
                3 => paxos_request(PaxosRequest::AcceptCommit { is_decisive: *flag }),
                4 => paxos_request(PaxosRequest::RequestPromise(ballot)),
                5 => paxos_request(PaxosRequest::Accept(vote)),
                6 => paxos_request(PaxosRequest::Decide(decision)),
                7 => paxos_reply(PaxosReply::Promised { ballot, accepted: optional_number.map(|_| vote) }),
                8 => paxos_reply(PaxosReply::Accepted(ballot)),
                9 => paxos_reply(PaxosReply::Rejected(ballot)),
                10 => paxos_reply(PaxosReply::Decided(decision)),
                _ => paxos_reply(PaxosReply::Abstained),
            }
        }
        _ => {
            let reading = ClockReading { wall_us: number.wrapping_mul(3), cluster_time_us: *optional_number };
            Message::Pong { nonce: *number, reading }
        }
    });
}

proptest! {
    #[test]
    fn every_message_round_trips(inputs in message_inputs()) {
        with_message(&inputs, |message| {
            let bytes = encoded(&message);
            let is_ping_or_pong = matches!(message, Message::Ping { .. } | Message::Pong { .. });
            assert_eq!(Message::is_ping_or_pong(&bytes), is_ping_or_pong);
            assert_eq!(Message::decode(&bytes), Ok(message));
        });
    }

    #[test]
    fn decoding_a_truncated_or_corrupted_message_never_panics(
        inputs in message_inputs(),
        truncate_at in any::<prop::sample::Index>(),
        corruption in any::<(prop::sample::Index, u8)>(),
    ) {
        with_message(&inputs, |message| {
            let mut bytes = encoded(&message);
            let _ = Message::decode(&bytes[..truncate_at.index(bytes.len())]);
            let corrupted_index = corruption.0.index(bytes.len());
            bytes[corrupted_index] ^= corruption.1;
            let _ = Message::decode(&bytes);
        });
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        kind in 0u8..64,
    ) {
        let _ = Message::decode(&bytes);
        let mut bytes = bytes;
        bytes.insert(0, kind);
        let _ = Message::decode(&bytes);
    }
}

#[test]
fn an_unknown_message_kind_and_a_corrupted_message_cause_different_errors() {
    assert_eq!(Message::decode(&[200, 1, 2, 3]), Err(DecodeError::UnknownKind(200)));
    assert_eq!(Message::decode(&[]), Err(DecodeError::Malformed));
    assert_eq!(Message::decode(&[super::kind::PING, 0]), Err(DecodeError::Malformed));
}

#[test]
fn a_message_with_trailing_bytes_is_malformed() {
    let mut bytes = encoded(&Message::Ping { nonce: 1 });
    bytes.push(0);
    assert_eq!(Message::decode(&bytes), Err(DecodeError::Malformed));
}

#[test]
fn a_database_range_that_ends_before_it_starts_is_malformed() {
    let databases = DatabaseRange { first: 2, last: 1 };
    let bytes = encoded(&Message::Flush { request: RequestId(1), databases, version: Version::ZERO });
    assert_eq!(Message::decode(&bytes), Err(DecodeError::Malformed));
}

/// If a length field claims more bytes than the message contains, the decoder must reject the message instead
/// of allocating that many bytes.
#[test]
fn a_message_whose_length_field_exceeds_the_remaining_bytes_is_malformed() {
    let mut bytes = encoded(&Message::Read {
        request: RequestId(1),
        level: Consistency::One.into(),
        key: KeyRef::new(0, b"k"),
    });
    // The length of the key follows the message kind, the request ID, the consistency level and the database
    // number.
    let length_at = 1 + 8 + 1 + 1;
    bytes[length_at..length_at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(Message::decode(&bytes), Err(DecodeError::Malformed));
    let scan_reply = Message::Scanned { request: RequestId(1), page: KeysPage::default() };
    let mut bytes = encoded(&scan_reply);
    bytes.extend_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(Message::decode(&bytes), Err(DecodeError::Malformed));
}

/// An encoded message consists of a *head*, which is written to a buffer, and a *tail*, which is the row's
/// value. The tail is borrowed from the row rather than copied.
#[test]
fn a_large_value_is_not_copied_into_the_message_head() {
    let value = vec![7u8; 1 << 20];
    let row = Row {
        key: KeyRef::new(0, b"k"),
        cell: Cell::Register,
        version: Version { hlc: Hlc(1), node: 1 },
        expiry: None,
        body: Body::Value(&value),
    };
    let hints = HintTargets::NONE;
    let message = Message::Apply { request: RequestId(1), row, hints };
    let mut head = Vec::new();
    message.encode_head(&mut head);
    assert!(head.len() < 64);
    assert!(std::ptr::eq(message.tail(), &*value));
}

#[test]
fn the_encoding_of_an_apply_message_does_not_change() {
    let row = Row {
        key: KeyRef::new(3, b"key"),
        cell: Cell::Register,
        version: Version { hlc: Hlc(0x0102), node: 5 },
        expiry: Some(UnixMillis(9)),
        body: Body::Value(b"value"),
    };
    let target_ids = [7u64.to_le_bytes()];
    // In the encoded flags, 2 means that the row has an expiry time, and 16 means that the message names hint
    // targets (the replicas for which the receiver is to store a hint).
    for (flags, hints) in [(2, HintTargets::NONE), (18, HintTargets::new(&target_ids).unwrap())] {
        let bytes = encoded(&Message::Apply { request: RequestId(0x0a0b), row, hints });
        let mut expected = vec![1, 0x0b, 0x0a, 0, 0, 0, 0, 0, 0, flags, 3, 3, 0, 0, 0];
        expected.extend_from_slice(b"key");
        expected.extend_from_slice(&[2, 1, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        if flags == 18 {
            expected.extend_from_slice(&[1, 7, 0, 0, 0, 0, 0, 0, 0]);
        }
        expected.extend_from_slice(b"value");
        assert_eq!(bytes, expected);
    }
}

/// The hint targets of a message are the replicas for which the receiver is to store a hint.
#[test]
fn an_invalid_number_of_hint_targets_is_rejected() {
    let row = Row {
        key: KeyRef::new(0, b"k"),
        cell: Cell::Register,
        version: Version { hlc: Hlc(1), node: 1 },
        expiry: None,
        body: Body::Tombstone,
    };
    assert_eq!(HintTargets::new(&[[1; 8]; crate::ring::PREFERENCE_LIST_LEN_MAX + 1]), None);
    let target_ids = [[1; 8]; 7];
    let hints = HintTargets::new(&target_ids).unwrap();
    let bytes = encoded(&Message::Apply { request: RequestId(1), row, hints });
    let count_at = bytes.len() - 7 * 8 - 1;
    assert_eq!(bytes[count_at], 7);
    for count in [0, 6, 8, 255] {
        let mut corrupted = bytes.clone();
        corrupted[count_at] = count;
        assert_eq!(Message::decode(&corrupted), Err(DecodeError::Malformed), "a count of {count}");
    }
}
