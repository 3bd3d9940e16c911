//! Chooses the operations that simulated clients send, and their consistency levels. Each key has a
//! [`KeyKind`], and receives only the commands that suit its kind, so that the checker for that kind can
//! verify their results.

use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;

use crate::history::{Action, KeyKind};
use crate::plan::RunPlan;
use crate::queue::Micros;
use crate::random::Random;

const ONE: Consistency = Consistency::One;
const QUORUM: Consistency = Consistency::Quorum;
const ALL: Consistency = Consistency::All;

/// An operation that has been chosen, but that the client has not sent yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlannedOperation {
    pub(crate) key: usize,
    pub(crate) action: Action,
    pub(crate) levels: Levels,
}

/// A client's next step: usually one operation, and sometimes several at once, as with `MGET` and `MSET`.
pub(crate) fn next_step(random: &mut Random, plan: &RunPlan) -> Vec<PlannedOperation> {
    let count = if random.chance(120) { random.within(2..5) } else { 1 };
    (0..count).map(|_| plan_operation(random, plan)).collect()
}

fn plan_operation(random: &mut Random, plan: &RunPlan) -> PlannedOperation {
    let mut key = random.index(plan.keys.len());
    if random.chance(plan.hot_per_mille) {
        // Use the first key of the same kind instead. That key thus becomes a hot key.
        let kind = plan.keys[key].kind;
        key = plan.keys.iter().position(|key| key.kind == kind).unwrap_or(key);
    }
    let action = pick_action(random, plan.keys[key].kind);
    let mut levels = pick_levels(random, plan.keys[key].kind, action, plan);
    if !action.is_read() && is_sequence(key, plan) {
        let (read, write) = (levels.read.max(QUORUM), levels.write.max(QUORUM));
        levels = Levels { read, write, quorum_mode: QuorumMode::Strict };
    }
    PlannedOperation { key, action, levels }
}

/// Whether `key` is a *sequence*: a counter that is incremented only in STRICT mode at QUORUM or ALL, so that
/// each increment must return a different number. Every counter with an odd key index is a sequence, except
/// in scenarios that run all operations at QUORUM (`is_quorum_only`).
fn is_sequence(key: usize, plan: &RunPlan) -> bool {
    plan.keys[key].kind == KeyKind::Counter && key % 2 == 1 && !plan.is_quorum_only
}

fn pick_action(random: &mut Random, kind: KeyKind) -> Action {
    let ttl_ms = |random: &mut Random| Some(random.log_uniform(50..30_000));
    // The amount of an increment. Other actions reuse this random number to choose between their variants.
    let delta = 1 + random.below(9) as i64;
    match (kind, random.below(100)) {
        (KeyKind::Register, 0..45) => Action::Get,
        (KeyKind::Register, 45..85) => Action::Set { ttl_ms: None },
        (KeyKind::Register, _) => Action::Delete,
        (KeyKind::Expiring, 0..50) => Action::Get,
        (KeyKind::Expiring, 50..80) => Action::Set { ttl_ms: ttl_ms(random) },
        (KeyKind::Expiring, 80..90) => Action::GetExpire { ttl_ms: ttl_ms(random).filter(|_| delta > 3) },
        (KeyKind::Expiring, _) => Action::Delete,
        (KeyKind::Counter, 0..40) => Action::Get,
        (KeyKind::Counter, _) => Action::Increment { delta },
        (KeyKind::Log, 0..50) => Action::Get,
        (KeyKind::Log, _) => Action::Append,
        (KeyKind::Lock, 0..30) => Action::Get,
        (KeyKind::Lock, _) => Action::Acquire,
        (KeyKind::String, 0..30) => Action::Get,
        (KeyKind::String, 30..45) => Action::Set { ttl_ms: None },
        (KeyKind::String, 45..50) => Action::Delete,
        (KeyKind::String, 50..70) => Action::Append,
        (KeyKind::String, 70..85) => Action::Acquire,
        (KeyKind::String, _) => Action::GetDelete,
        // Writes that carry a causal context are not chosen here. The simulated client sends them once its
        // `VC.GET` has returned the context.
        (KeyKind::Siblings, 0..55) => Action::GetSiblings,
        (KeyKind::Siblings, 55..60) => Action::Get,
        (KeyKind::Siblings, 60..70) => Action::SetSibling { context_from: None, ttl_ms: ttl_ms(random) },
        (KeyKind::Siblings, _) => Action::SetSibling { context_from: None, ttl_ms: None },
        (KeyKind::Set, 0..40) => Action::Get,
        (KeyKind::Set, _) => Action::AddMember,
        (KeyKind::Queue, 0..20) => Action::Get,
        (KeyKind::Queue, 20..58) => Action::Push { is_left: delta == 1 },
        (KeyKind::Queue, _) => Action::Pop { is_left: delta != 1 },
        (KeyKind::Mixed, 0..15) => Action::Get,
        (KeyKind::Mixed, 15..22) => Action::GetSiblings,
        (KeyKind::Mixed, 22..28) => Action::SetSibling { context_from: None, ttl_ms: ttl_ms(random) },
        (KeyKind::Mixed, 28..35) => Action::Set { ttl_ms: None },
        (KeyKind::Mixed, 35..45) => Action::Set { ttl_ms: ttl_ms(random) },
        (KeyKind::Mixed, 45..55) => Action::Delete,
        (KeyKind::Mixed, 55..70) => Action::Increment { delta },
        (KeyKind::Mixed, 70..80) => Action::Append,
        (KeyKind::Mixed, 80..87) => Action::Acquire,
        (KeyKind::Mixed, 87..94) => Action::GetDelete,
        (KeyKind::Mixed, _) => Action::GetExpire { ttl_ms: ttl_ms(random).filter(|_| delta > 3) },
    }
}

/// Chooses the consistency levels of an operation. Logs (strings that are only appended to) and locks are
/// written at QUORUM, as they would be in a real application. Keys of the kind `String` always use STRICT
/// QUORUM. All other operations use random levels.
fn pick_levels(random: &mut Random, kind: KeyKind, action: Action, plan: &RunPlan) -> Levels {
    let choices: &[Consistency] =
        if plan.is_quorum_only { &[QUORUM] } else { &[ONE, QUORUM, QUORUM, QUORUM, ALL] };
    let pick_level = |random: &mut Random| random.pick(choices);
    let quorum_mode =
        if random.chance(plan.sloppy_per_mille) { QuorumMode::Sloppy } else { QuorumMode::Strict };
    match kind {
        KeyKind::String => Levels { read: QUORUM, write: QUORUM, quorum_mode: QuorumMode::Strict },
        KeyKind::Log | KeyKind::Lock if !action.is_read() => {
            Levels { read: QUORUM, write: QUORUM, quorum_mode }
        }
        _ => Levels { read: pick_level(random), write: pick_level(random), quorum_mode },
    }
}

/// How long a client pauses before its next step.
pub(crate) fn pick_think_time(random: &mut Random, plan: &RunPlan) -> Micros {
    random.below(plan.think_time_max.max(1))
}
