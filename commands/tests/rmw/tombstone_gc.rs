//! Tombstone GC must be invisible to clients, also if a key is written while some replicas still hold its old
//! rows and others do not.

use gyre_commands::rmw::context::CausalContext;
use gyre_commands::rmw::{NewRow, Rmw, RmwEffect, RmwError, apply, apply_in_context, has_expired_elements};
use gyre_storage::siblings::Dot;
use gyre_storage::{GcWatermark, Hlc, KeyRef, Record, Row, Store, SweepPass, UnixMillis, Version};
use proptest::prelude::*;
use proptest::sample::select;

use crate::commands::{NOW, SETUP_TIME, check_same_state, commands, rmw_of};

const SWEEP_TIME: UnixMillis = UnixMillis(600);
const WATERMARK_MS: u64 = 800;
/// The commands after which the key no longer exists at [`SWEEP_TIME`].
const REMOVALS: &[&[&str]] = &[
    &["DEL k"],
    &["PEXPIREAT k 500"],
    &["SET k 1 GET PXAT 500"],
    &["SET k 1 GET PXAT 500", "INCR k"],
    &["DEL k", "SADD k a", "PEXPIREAT k 500", "SREM k a"],
    &["DEL k", "RPUSH k a", "LTRIM k 1 0"],
    &["SET k v GET PXAT 150", "SADD k a", "SREM k a"],
    &["VC.DEL"],
    &["VC.SET", "VC.DEL"],
];

fn key() -> KeyRef<'static> {
    KeyRef::new(0, b"k")
}

/// The effect of the command `line`. `VC.SET` and `VC.DEL` get a context that covers all of `record`.
fn effect_of(line: &str, record: &Record, version: Version) -> Result<RmwEffect, RmwError> {
    let (now, mut context) = (UnixMillis(version.hlc.millis()), Vec::new());
    CausalContext::of(record).encode(&mut context);
    let rmw = match line {
        "VC.SET" => Rmw::SetSibling { context: &context, value: b"3", expiry: None },
        "VC.DEL" => Rmw::DeleteSiblings { context: &context },
        _ => return apply(&Rmw::decode(&rmw_of(line)).unwrap(), record, now, version.node),
    };
    apply_in_context(&rmw, record, now, Dot { timestamp: version.hlc.0, actor: version.node })
}

fn run_without_gc(record: &mut Record, line: &str, version: Version) {
    if let Ok(RmwEffect { row: Some(row), .. }) = effect_of(line, record, version) {
        record.add(&row.to_row(key(), version));
    }
}

/// The version of the command with `index` among those that run at `now`. Two actors alternate.
fn version_at(now: UnixMillis, index: u64) -> Version {
    Version { hlc: Hlc(Hlc::from_millis(now.0).0 + index), node: 1 + index % 2 }
}

/// Two replicas of the key.
struct Replicas([Store; 2]);

impl Replicas {
    fn commit(&self, row: &Row<'_>) {
        for store in &self.0 {
            let mut batch = store.batch();
            batch.push(row);
            store.commit(&mut batch).unwrap();
        }
    }

    fn records(&self) -> [Record; 2] {
        self.0.each_ref().map(|store| store.read(key()).unwrap())
    }

    /// Runs `line` on `primary`. As after a failed compare-and-set, replicas that differ are repaired first.
    fn run(&self, primary: usize, line: &str, version: Version) {
        let [first, second] = self.records();
        if first.digest() != second.digest() {
            first.merge(&second).rows(key()).for_each(|row| self.commit(&row));
        }
        if let Ok(RmwEffect { row: Some(row), .. }) = effect_of(line, &self.records()[primary], version) {
            self.commit(&row.to_row(key(), version));
        }
    }

    fn sweep(&self, now: UnixMillis) {
        if has_expired_elements(&self.records()[0], now) {
            self.commit(&NewRow::tombstone().to_row(key(), version_at(now, 0)));
        }
        for store in &self.0 {
            store.sweep(SweepPass::default(), now, 1_000).unwrap();
        }
    }

    /// Advances `replica` through the first `phase_count` phases of tombstone GC.
    fn collect_garbage(&self, replica: usize, watermark_ms: u64, phase_count: usize) {
        let [hidden, confirmed, purgeable] =
            [0, 1, 2].map(|phase| Hlc::from_millis(if phase < phase_count { watermark_ms } else { 0 }));
        let (store, slot) = (&self.0[replica], key().slot());
        store.raise_gc_watermarks(&[(slot, GcWatermark { hidden, confirmed, purgeable })]).unwrap();
        store.purge(slot, None, 1_000).unwrap();
    }

    fn check(&self, expected: &Record, now: UnixMillis) -> Result<(), TestCaseError> {
        self.records().iter().try_for_each(|record| {
            prop_assert_eq!(record.siblings(now).len(), expected.siblings(now).len());
            check_same_state(record, expected, now)
        })
    }
}

fn any_commands() -> impl Strategy<Value = Vec<&'static str>> {
    let with_contexts = select(&["VC.SET", "VC.DEL", "INCR k", "SADD k a", "PEXPIREAT k 5000"][..]);
    prop_oneof![5 => commands(), 1 => prop::collection::vec(with_contexts, 1..5)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_key_that_is_written_during_its_garbage_collection_behaves_like_a_new_key(
        (setup, removal, is_swept) in (any_commands(), select(REMOVALS), any::<bool>()),
        phase_counts in select(&[[1, 1], [1, 2], [2, 2], [2, 3]][..]),
        (lines, primary) in (any_commands(), 0..2usize),
    ) {
        let replicas = Replicas([Store::in_memory(), Store::in_memory()]);
        for (index, line) in (0..).zip(setup) {
            replicas.run(0, line, version_at(SETUP_TIME, index));
        }
        for (index, line) in (0..).zip(removal) {
            replicas.run(0, line, version_at(UnixMillis(SETUP_TIME.0 + 1 + 100 * index), index));
        }
        if replicas.records()[0].is_live(SWEEP_TIME) {
            replicas.run(0, "DEL k", version_at(UnixMillis(550), 0));
        }
        if is_swept {
            replicas.sweep(SWEEP_TIME);
        }
        (0..2).for_each(|replica| replicas.collect_garbage(replica, WATERMARK_MS, phase_counts[replica]));
        // The known defect of `docs/expiry.md`: a primary cannot supersede rows that it has already purged.
        let primary = if phase_counts[1] == 3 && replicas.records()[0].is_purge_marker() { 0 } else { primary };

        let mut expected = Record::ABSENT;
        for (index, line) in (0..).zip(lines) {
            let version = version_at(NOW, index);
            run_without_gc(&mut expected, line, version);
            replicas.run(primary, line, version);
            replicas.check(&expected, NOW)?;
        }
        for watermark_ms in [WATERMARK_MS, 2_000] {
            (0..2).for_each(|replica| replicas.collect_garbage(replica, watermark_ms, 3));
            replicas.check(&expected, UnixMillis(3_000))?;
        }
    }

    #[test]
    fn garbage_collection_between_commands_changes_no_value(rounds in [any_commands(), any_commands(), any_commands()]) {
        check_rounds(rounds.each_ref().map(Vec::as_slice))?;
    }
}

/// Runs each round of commands, followed by the expiry sweeper and tombstone GC.
fn check_rounds(rounds: [&[&str]; 3]) -> Result<(), TestCaseError> {
    let (replicas, mut expected) = (Replicas([Store::in_memory(), Store::in_memory()]), Record::ABSENT);
    for (lines, now) in rounds.into_iter().zip([SETUP_TIME, NOW, UnixMillis(8_000)]) {
        for (index, line) in (0..).zip(lines) {
            run_without_gc(&mut expected, line, version_at(now, index));
            replicas.run(0, line, version_at(now, index));
            replicas.check(&expected, now)?;
        }
        let later = UnixMillis(now.0 + 500);
        replicas.sweep(later);
        (0..2).for_each(|replica| replicas.collect_garbage(replica, now.0 + 100, 3));
        replicas.check(&expected, later)?;
    }
    Ok(())
}

#[test]
fn garbage_collection_does_not_bring_back_an_expiry() {
    let expiring = &["SET k v GET PXAT 500"];
    check_rounds([expiring, &["SADD k a b", "SREM k a"], &["SADD k a"]]).unwrap();
    check_rounds([&["SADD k a", "SET k 1 GET PXAT 7000", "PERSIST k"], &[], &["INCR k"]]).unwrap();
}

#[test]
fn a_long_string_that_is_created_on_a_purged_key_does_not_inherit_its_expiry() {
    let replicas = Replicas([Store::in_memory(), Store::in_memory()]);
    replicas.run(0, "SET k v GET PXAT 500", version_at(SETUP_TIME, 0));
    replicas.sweep(SWEEP_TIME);
    (0..2).for_each(|replica| replicas.collect_garbage(replica, WATERMARK_MS, 1 + replica));
    let (mut expected, line) = (Record::ABSENT, "SETRANGE k 69000 b");
    run_without_gc(&mut expected, line, version_at(NOW, 0));
    replicas.run(1, line, version_at(NOW, 0));
    replicas.check(&expected, NOW).unwrap();
}
