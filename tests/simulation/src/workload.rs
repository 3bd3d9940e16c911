//! The client workload: for each key kind, the commands that its checker supports, at mixed consistency
//! levels.

use gyre_cluster::level::{Consistency, Quorums};
use gyre_cluster::message::Levels;

use crate::history::{Action, Kind};
use crate::plan::Plan;
use crate::queue::Micros;
use crate::random::Random;

const ONE: Consistency = Consistency::One;
const QUORUM: Consistency = Consistency::Quorum;
const ALL: Consistency = Consistency::All;

/// An operation that is not yet submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Intent {
    pub(crate) key: usize,
    pub(crate) action: Action,
    pub(crate) levels: Levels,
}

/// A client's next step: usually one operation, and sometimes several at once, like MGET and MSET.
pub(crate) fn step(random: &mut Random, plan: &Plan) -> Vec<Intent> {
    let count = if random.chance(120) { random.within(2..5) } else { 1 };
    (0..count).map(|_| intent(random, plan)).collect()
}

fn intent(random: &mut Random, plan: &Plan) -> Intent {
    let mut key = random.index(plan.keys.len());
    if random.chance(plan.hot_per_mille) {
        let kind = plan.keys[key].kind;
        key = plan.keys.iter().position(|key| key.kind == kind).unwrap_or(key);
    }
    let action = action(random, plan.keys[key].kind);
    let mut levels = levels(random, plan.keys[key].kind, action, plan);
    if !action.is_read() && is_sequence(key, plan) {
        let (read, write) = (levels.read.max(QUORUM), levels.write.max(QUORUM));
        levels = Levels { read, write, quorums: Quorums::Strict };
    }
    Intent { key, action, levels }
}

/// Whether `key` is a counter that is incremented only at STRICT QUORUM or above, so that its replies must be unique.
/// Every second counter is, except in scenarios that prescribe their levels.
fn is_sequence(key: usize, plan: &Plan) -> bool {
    plan.keys[key].kind == Kind::Counter && key % 2 == 1 && !plan.is_quorum_only
}

fn action(random: &mut Random, kind: Kind) -> Action {
    let ttl_ms = |random: &mut Random| Some(random.skewed(50..30_000));
    let delta = 1 + random.below(9) as i64;
    match (kind, random.below(100)) {
        (Kind::Register, 0..45) => Action::Get,
        (Kind::Register, 45..85) => Action::Set { ttl_ms: None },
        (Kind::Register, _) => Action::Delete,
        (Kind::Expiring, 0..50) => Action::Get,
        (Kind::Expiring, 50..80) => Action::Set { ttl_ms: ttl_ms(random) },
        (Kind::Expiring, 80..90) => Action::GetExpire { ttl_ms: ttl_ms(random).filter(|_| delta > 3) },
        (Kind::Expiring, _) => Action::Delete,
        (Kind::Counter, 0..40) => Action::Get,
        (Kind::Counter, _) => Action::Add { delta },
        (Kind::Log, 0..50) => Action::Get,
        (Kind::Log, _) => Action::Append,
        (Kind::Lock, 0..30) => Action::Get,
        (Kind::Lock, _) => Action::Acquire,
        (Kind::String, 0..30) => Action::Get,
        (Kind::String, 30..45) => Action::Set { ttl_ms: None },
        (Kind::String, 45..50) => Action::Delete,
        (Kind::String, 50..70) => Action::Append,
        (Kind::String, 70..85) => Action::Acquire,
        (Kind::String, _) => Action::GetDelete,
        // The client generates the writes that follow a VC.GET.
        (Kind::Siblings, 0..55) => Action::GetSiblings,
        (Kind::Siblings, 55..60) => Action::Get,
        (Kind::Siblings, 60..70) => Action::SetSibling { from: None, ttl_ms: ttl_ms(random) },
        (Kind::Siblings, _) => Action::SetSibling { from: None, ttl_ms: None },
        (Kind::Set, 0..40) => Action::Get,
        (Kind::Set, _) => Action::AddMember,
        (Kind::Queue, 0..20) => Action::Get,
        (Kind::Queue, 20..58) => Action::Push { is_left: delta == 1 },
        (Kind::Queue, _) => Action::Pop { is_left: delta != 1 },
        (Kind::Mixed, 0..15) => Action::Get,
        (Kind::Mixed, 15..22) => Action::GetSiblings,
        (Kind::Mixed, 22..28) => Action::SetSibling { from: None, ttl_ms: ttl_ms(random) },
        (Kind::Mixed, 28..35) => Action::Set { ttl_ms: None },
        (Kind::Mixed, 35..45) => Action::Set { ttl_ms: ttl_ms(random) },
        (Kind::Mixed, 45..55) => Action::Delete,
        (Kind::Mixed, 55..70) => Action::Add { delta },
        (Kind::Mixed, 70..80) => Action::Append,
        (Kind::Mixed, 80..87) => Action::Acquire,
        (Kind::Mixed, 87..94) => Action::GetDelete,
        (Kind::Mixed, _) => Action::GetExpire { ttl_ms: ttl_ms(random).filter(|_| delta > 3) },
    }
}

/// Chooses consistency levels. Logs and locks are written at QUORUM, as a real application would. Most other
/// kinds use any level.
fn levels(random: &mut Random, kind: Kind, action: Action, plan: &Plan) -> Levels {
    let choices: &[Consistency] =
        if plan.is_quorum_only { &[QUORUM] } else { &[ONE, QUORUM, QUORUM, QUORUM, ALL] };
    let one = |random: &mut Random| random.pick(choices);
    let quorums = if random.chance(plan.sloppy_per_mille) { Quorums::Sloppy } else { Quorums::Strict };
    match kind {
        Kind::String => Levels { read: QUORUM, write: QUORUM, quorums: Quorums::Strict },
        Kind::Log | Kind::Lock if !action.is_read() => Levels { read: QUORUM, write: QUORUM, quorums },
        _ => Levels { read: one(random), write: one(random), quorums },
    }
}

/// A client's think time before its next step.
pub(crate) fn think(random: &mut Random, plan: &Plan) -> Micros {
    random.below(plan.think.max(1))
}
