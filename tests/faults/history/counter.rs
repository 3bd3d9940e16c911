//! A workload on a single counter. Clients increment it with INCR, and read it with a plain GET. Optionally,
//! some increments use a Lua script that calls GET and SET instead.

use std::collections::BTreeMap;

use super::session::{Failure, Outcome, Session, integer};
use super::workload::{Anomaly, Operation, Violation, Workload};
use crate::rng::Rng;

const SCRIPT: &str = "
    local value = (redis.call('GET', KEYS[1]) or 0) + 1
    redis.call('SET', KEYS[1], value)
    return value";

pub(super) struct Counter {
    pub(super) with_scripts: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Incr,
    Script,
    Get,
}

type Op = Operation<Command, i64>;

impl Workload for Counter {
    type Input = Command;
    type Output = i64;

    fn name(&self) -> &'static str {
        if self.with_scripts { "mixed-counter" } else { "counter" }
    }

    fn generate(&self, rng: &mut Rng, _id: i64) -> Command {
        let other = if self.with_scripts { Command::Script } else { Command::Incr };
        rng.pick(&[Command::Incr, Command::Incr, other, Command::Get])
    }

    fn final_read() -> Command {
        Command::Get
    }

    fn label(input: &Command) -> &'static str {
        match input {
            Command::Incr => "INCR",
            Command::Script => "Lua",
            Command::Get => "GET",
        }
    }

    fn execute(session: &mut Session, key: &str, input: &Command) -> Outcome<i64> {
        let reply = match input {
            Command::Incr => session.run(&format!("INCR {key}")),
            Command::Script => session.eval(SCRIPT, &format!("1 {key}")),
            Command::Get => session.run(&format!("GET {key}")),
        };
        reply.map(integer)
    }

    fn check(history: &[Op]) -> Vec<Violation> {
        let value = |operation: &Op| operation.outcome.as_ref().ok().copied();
        let (reads, increments): (Vec<&Op>, Vec<&Op>) =
            history.iter().partition(|operation| operation.input == Command::Get);
        let mut violations = Vec::new();

        let (mut acknowledged, mut unknown, mut replies) = (0, 0, BTreeMap::new());
        for increment in &increments {
            match increment.outcome {
                Ok(reply) => {
                    acknowledged += 1;
                    if let Some(other) = replies.insert(reply, increment) {
                        violations.push((Anomaly::DuplicateReply, format!("{other:?} and {increment:?}")));
                    }
                }
                Err(Failure::Unknown(_)) => unknown += 1,
                Err(Failure::Rejected(_)) => {}
            }
        }

        let last = history.last().and_then(value).unwrap();
        if !(acknowledged..=acknowledged + unknown).contains(&last) {
            let anomaly = if last < acknowledged { Anomaly::LostWrite } else { Anomaly::UnexplainedWrite };
            violations.push((
                anomaly,
                format!("final value {last}; increments: {acknowledged} acknowledged, {unknown} unknown"),
            ));
        }

        for read in reads.iter().filter(|read| read.outcome.is_ok()) {
            for (anomaly, others) in [(Anomaly::StaleRead, &increments), (Anomaly::NonMonotonicRead, &reads)]
            {
                if let Some(earlier) =
                    others.iter().find(|other| other.precedes(read) && value(other) > value(read))
                {
                    violations.push((anomaly, format!("{earlier:?}, then {read:?}")));
                }
            }
        }
        violations
    }
}

mod tests {
    use super::super::workload::anomalies;
    use super::Command::{Get, Incr, Script};
    use super::{Anomaly, Command, Counter, Failure, Op, Operation, Workload};

    /// Builds an acknowledged operation. Operations with the same `time` are concurrent.
    fn ok(time: u64, command: Command, reply: i64) -> Op {
        Operation::with_times(2 * time, 2 * time + 1, command, Ok(reply))
    }

    fn failed(failure: fn(String) -> Failure) -> Op {
        Operation::with_times(0, 1, Incr, Err(failure(String::new())))
    }

    fn check<const N: usize>(history: [Op; N], last: i64) -> Vec<Anomaly> {
        let history: Vec<Op> = history.into_iter().chain([ok(99, Get, last)]).collect();
        anomalies(&Counter::check(&history))
    }

    #[test]
    fn an_increment_with_an_unknown_outcome_may_or_may_not_be_counted() {
        for last in [2, 3] {
            let history =
                [ok(0, Incr, 1), ok(0, Get, 0), ok(1, Script, 2), ok(2, Get, 2), failed(Failure::Unknown)];
            assert_eq!(check(history, last), []);
        }
    }

    #[test]
    fn duplicate_replies_and_wrong_final_values_are_detected() {
        assert_eq!(check([ok(0, Incr, 1), ok(0, Script, 1)], 2), [Anomaly::DuplicateReply]);
        assert!(check([ok(0, Incr, 1), ok(1, Script, 2)], 1).contains(&Anomaly::LostWrite));
        assert_eq!(check([failed(Failure::Rejected)], 1), [Anomaly::UnexplainedWrite]);
        assert_eq!(check([failed(Failure::Unknown)], 2), [Anomaly::UnexplainedWrite]);
    }

    #[test]
    fn stale_and_non_monotonic_reads_are_detected() {
        assert_eq!(check([ok(0, Incr, 1), ok(1, Get, 0)], 1), [Anomaly::StaleRead]);
        assert_eq!(
            check([failed(Failure::Unknown), ok(1, Get, 1), ok(2, Get, 0)], 1),
            [Anomaly::NonMonotonicRead]
        );
    }
}
