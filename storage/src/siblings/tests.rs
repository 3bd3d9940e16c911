//! Compares sibling sets with a simple reference model, [`History`]. After any sequence of writes, deletions
//! and merges, each replica must hold exactly the values of the *causal maxima*. These are the writes that
//! the replica has received and that no other received write has replaced.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::wire::Malformed;

const REPLICAS: usize = 4;
const CLIENTS: usize = 3;

/// One step of a randomly generated test case.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// A client reads at a replica.
    Get { client: usize, replica: usize },
    /// A client writes at a replica, with the context of its last read, or with an empty context if
    /// `is_blind` is set.
    Put { client: usize, replica: usize, is_blind: bool },
    /// A client asks a replica to delete the values that the client last read.
    Delete { client: usize, replica: usize },
    /// A replica merges another replica's state.
    Sync { from: usize, to: usize },
    /// A replica loses its state and continues as a new actor.
    LoseState { replica: usize },
}

fn any_step() -> impl Strategy<Value = Step> {
    let (replica, client) = (0..REPLICAS, 0..CLIENTS);
    prop_oneof![
        3 => (client.clone(), replica.clone()).prop_map(|(client, replica)| Step::Get { client, replica }),
        4 => (client.clone(), replica.clone(), any::<bool>())
            .prop_map(|(client, replica, is_blind)| Step::Put { client, replica, is_blind }),
        1 => (client, replica.clone()).prop_map(|(client, replica)| Step::Delete { client, replica }),
        4 => (replica.clone(), replica.clone()).prop_map(|(from, to)| Step::Sync { from, to }),
        1 => replica.prop_map(|replica| Step::LoseState { replica }),
    ]
}

/// The reference model: an explicit causal history, which uses no version vectors. The writes are numbered,
/// and the history maps each known write to the set of writes that this write has replaced.
#[derive(Clone, Debug, Default)]
struct History(BTreeMap<u64, BTreeSet<u64>>);

impl History {
    fn maxima(&self) -> BTreeSet<u64> {
        let replaced_writes: BTreeSet<u64> = self.0.values().flatten().copied().collect();
        self.0.keys().copied().filter(|write| !replaced_writes.contains(write)).collect()
    }

    fn known_writes(&self) -> BTreeSet<u64> {
        self.0.keys().copied().chain(self.0.values().flatten().copied()).collect()
    }

    fn join(&mut self, other: &History) {
        for (write, replaced_writes) in &other.0 {
            self.0.entry(*write).or_default().extend(replaced_writes);
        }
    }
}

/// The state of replicas and clients, both as sibling sets and as causal histories.
struct World {
    sets: Vec<SiblingSet<'static>>,
    histories: Vec<History>,
    actors: Vec<u64>,
    /// The context of each client's last read, as a version vector and as the model's set of writes.
    contexts: Vec<(VersionVector, BTreeSet<u64>)>,
    /// The numbers of the writes that are deletions. A deletion is a write in the model, but has no value in
    /// any sibling set.
    deletions: BTreeSet<u64>,
    /// The number of the next write, which is also used as the written value.
    next_write: u64,
}

impl World {
    fn new() -> World {
        World {
            sets: vec![SiblingSet::default(); REPLICAS],
            histories: vec![History::default(); REPLICAS],
            actors: (1..=REPLICAS as u64).collect(),
            contexts: vec![Default::default(); CLIENTS],
            deletions: BTreeSet::new(),
            next_write: 1,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Get { client, replica } => {
                let known_writes = self.histories[replica].known_writes();
                self.contexts[client] = (self.sets[replica].version_vector().clone(), known_writes);
            }
            Step::Put { client, replica, is_blind } => {
                let (context, replaced_writes) =
                    if is_blind { Default::default() } else { self.contexts[client].clone() };
                let timestamp = self.next_timestamp(replica, &context);
                let set = &mut self.sets[replica];
                set.discard(&context);
                let value: &'static [u8] = Box::leak(Box::new(self.next_write.to_be_bytes()));
                set.put(Sibling::new(Dot { timestamp, actor: self.actors[replica] }, None, value));
                self.record_write(replica, replaced_writes);
            }
            Step::Delete { client, replica } => {
                let (context, replaced_writes) = self.contexts[client].clone();
                self.sets[replica].discard(&context);
                self.deletions.insert(self.next_write);
                self.record_write(replica, replaced_writes);
            }
            Step::Sync { from, to } => {
                self.sets[to] = self.sets[to].join(&self.sets[from]);
                let source_history = self.histories[from].clone();
                self.histories[to].join(&source_history);
            }
            Step::LoseState { replica } => {
                self.sets[replica] = SiblingSet::default();
                self.histories[replica] = History::default();
                self.actors[replica] += REPLICAS as u64;
            }
        }
    }

    /// The timestamp for the next write at `replica`. As in production, they have gaps, and
    /// come from clocks that differ between replicas.
    fn next_timestamp(&self, replica: usize, context: &VersionVector) -> u64 {
        let hlc = self.next_write * 3 % 50 + replica as u64 * 7;
        hlc.max(1 + self.sets[replica].version_vector().newest_timestamp().max(context.newest_timestamp()))
    }

    fn record_write(&mut self, replica: usize, replaced_writes: BTreeSet<u64>) {
        self.histories[replica].0.insert(self.next_write, replaced_writes);
        self.next_write += 1;
    }

    fn check_against_model(&self) {
        for (replica, (set, history)) in self.sets.iter().zip(&self.histories).enumerate() {
            let values: BTreeSet<u64> =
                set.siblings().iter().map(|s| u64::from_be_bytes(s.value.try_into().unwrap())).collect();
            let maxima: BTreeSet<u64> =
                history.maxima().into_iter().filter(|write| !self.deletions.contains(write)).collect();
            assert_eq!(values, maxima, "replica {replica}: {set:?}");
            assert!(set.siblings().iter().all(|sibling| set.version_vector().covers(sibling.dot)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn replicas_hold_exactly_the_causal_maxima(steps in prop::collection::vec(any_step(), 1..60)) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
            world.check_against_model();
        }
    }

    #[test]
    fn join_is_commutative_associative_and_idempotent(steps in prop::collection::vec(any_step(), 1..60)) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
        for a in &world.sets {
            prop_assert_eq!(&a.join(a), a);
            for b in &world.sets {
                let joined = a.join(b);
                prop_assert_eq!(&joined, &b.join(a));
                prop_assert_eq!(a.descends_from(b), &joined == a);
                for c in &world.sets {
                    prop_assert_eq!(joined.join(c), a.join(&b.join(c)));
                }
            }
        }
    }

    /// *Sweeping* frees the values that have expired. Afterward, `join` must still be commutative,
    /// associative and idempotent, and `descends_from` must give the same results as before.
    #[test]
    fn sweeping_preserves_the_causal_order_and_the_properties_of_join(
        steps in prop::collection::vec(any_step(), 1..60),
        expiries in prop::collection::vec(0..4u64, 1..20),
        sweep_times in prop::collection::vec(0..5u64, REPLICAS),
    ) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
        let unswept_sets = world.sets.clone();
        for (set, now) in world.sets.iter_mut().zip(&sweep_times) {
            for sibling in &mut set.siblings {
                // All copies of a write have the same expiry.
                let expiry = expiries[usize::try_from(sibling.dot.timestamp + sibling.dot.actor).unwrap() % expiries.len()];
                sibling.expiry = (expiry > 0).then_some(UnixMillis(expiry));
            }
            let expired_count = set.siblings.iter().filter(|sibling| !sibling.is_live(UnixMillis(*now))).count();
            // Each value is 8 bytes long.
            prop_assert_eq!(set.sweep(UnixMillis(*now)), (expired_count > 0).then_some(expired_count * 8));
            prop_assert_eq!((set.swept_count(), set.sweep(UnixMillis(*now))), (expired_count, None));
            prop_assert!(set.earliest_unswept_expiry().is_none_or(|expiry| expiry > UnixMillis(*now)));
        }
        for (a, unswept_a) in world.sets.iter().zip(&unswept_sets) {
            prop_assert_eq!(&a.join(a), a);
            for (b, unswept_b) in world.sets.iter().zip(&unswept_sets) {
                let joined = a.join(b);
                prop_assert_eq!(&joined, &b.join(a));
                prop_assert_eq!(a.descends_from(b), unswept_a.descends_from(unswept_b));
                for c in &world.sets {
                    prop_assert_eq!(joined.join(c), a.join(&b.join(c)));
                }
                // A value is swept in the join only if every set that held it has swept it.
                for sibling in joined.siblings() {
                    let is_unswept = |set: &SiblingSet<'_>| set.find(sibling.dot).is_some_and(|copy| !copy.is_swept);
                    prop_assert_eq!(sibling.is_swept, !is_unswept(a) && !is_unswept(b));
                }
            }
        }
    }

    #[test]
    fn sibling_sets_round_trip(steps in prop::collection::vec(any_step(), 1..60), expiry in 1..u64::MAX) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
        for (index, mut set) in world.sets.into_iter().enumerate() {
            if let Some(sibling) = set.siblings.first_mut() {
                sibling.expiry = Some(UnixMillis(expiry));
            }
            if index % 2 == 0 {
                set.sweep(UnixMillis(expiry));
            }
            let mut bytes = Vec::new();
            set.encode(&mut bytes);
            prop_assert_eq!(SiblingSet::decode(&bytes), Ok(set));
            for end in 0..bytes.len() {
                prop_assert!(SiblingSet::decode(&bytes[..end]).is_err(), "truncated to {} bytes", end);
            }
            bytes.push(0);
            prop_assert!(SiblingSet::decode(&bytes).is_err());
        }
    }

    #[test]
    fn decoding_never_panics_and_the_encoding_is_canonical(bytes in prop::collection::vec(any::<u8>(), 0..80), use_small_bytes: bool) {
        let mut bytes = bytes;
        if use_small_bytes {
            // The decoder almost always rejects random counts and lengths at once. Small byte values,
            // preceded by a valid format number, exercise more of its code.
            bytes.iter_mut().for_each(|byte| *byte %= 4);
            bytes.insert(0, 1 + u8::from(bytes.len() % 2 == 0));
        }
        if let Ok(set) = SiblingSet::decode(&bytes) {
            let mut reencoded = Vec::new();
            set.encode(&mut reencoded);
            prop_assert_eq!(reencoded, bytes);
        }
    }
}

/// An excessive count must be rejected before the decoder allocates memory for that many items.
#[test]
fn excessive_counts_and_other_malformed_encodings_are_rejected() {
    for bytes in [
        &[1, 0xff, 0xff, 0xff, 0xff, 0x0f][..],
        &[1, 0, 0xff, 0xff, 0xff, 0xff, 0x0f],
        &[1, 0, 1, 0, 0, 0, 0],
        &[1, 0x80, 0x00, 0],
        &[2, 0, 0],
        &[3, 0, 0],
        &[],
    ] {
        assert_eq!(SiblingSet::decode(bytes), Err(Malformed), "{bytes:?}");
    }
}

#[test]
fn the_encoding_matches_the_documented_layout() {
    let mut set = SiblingSet::default();
    set.put(Sibling::new(Dot { timestamp: 3, actor: 7 }, None, b"ab"));
    set.put(Sibling::new(Dot { timestamp: 5, actor: 7 }, Some(UnixMillis(200)), b"c"));
    let mut bytes = Vec::new();
    set.encode(&mut bytes);
    let mut expected = vec![1, 1];
    expected.extend_from_slice(&7u64.to_le_bytes());
    expected.extend_from_slice(&5u64.to_le_bytes());
    expected.extend_from_slice(&[2, 0, 2, 0, 2, 0, 0, 0xc8, 0x01, 1]);
    expected.extend_from_slice(b"abc");
    assert_eq!(bytes, expected);
    assert_eq!(set.sweep(UnixMillis(199)), None);
    assert_eq!(set.sweep(UnixMillis(200)), Some(1));
    let mut swept_bytes = Vec::new();
    set.encode(&mut swept_bytes);
    expected[0] = 2;
    expected.truncate(18);
    expected.extend_from_slice(&[2, 0, 2, 0, 3, 0, 0, 0xc8, 0x01, 0]);
    expected.extend_from_slice(b"ab");
    assert_eq!(swept_bytes, expected);
    // The following encodings are invalid, because a swept value must have an expiry, and a set without swept
    // values must use format 1.
    let encoded_set =
        |format: u8, sibling_headers: &[u8]| [&[format][..], &swept_bytes[1..18], sibling_headers].concat();
    for bytes in
        [encoded_set(2, &[1, 0, 0, 0, 0]), encoded_set(2, &[1, 0, 0, 0xc8, 0x01, 1]), encoded_set(2, &[0])]
    {
        assert_eq!(SiblingSet::decode(&bytes), Err(Malformed), "{bytes:?}");
    }
    assert!(SiblingSet::decode(&encoded_set(2, &[1, 0, 0, 0xc8, 0x01, 0])).is_ok());
}

/// The case that plain version vectors get wrong (Preguiça et al. 2010, section 2): one actor executes the
/// writes of two clients, and the second client has not seen the first client's write.
#[test]
fn concurrent_writes_of_two_clients_are_both_kept_even_if_one_actor_executes_them() {
    let mut set = SiblingSet::default();
    let put = |set: &mut SiblingSet<'static>, timestamp, value| {
        set.put(Sibling::new(Dot { timestamp, actor: 1 }, None, value));
    };
    put(&mut set, 1, b"base");
    let context = set.version_vector().clone();
    set.discard(&context);
    put(&mut set, 2, b"first");
    set.discard(&context);
    put(&mut set, 3, b"second");
    let values: Vec<&[u8]> = set.siblings().iter().map(|sibling| sibling.value).collect();
    assert_eq!(values, [&b"first"[..], b"second"]);
    let context = set.version_vector().clone();
    assert_eq!(set.discard(&context), 2);
}
