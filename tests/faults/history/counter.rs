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
        let script_or_incr = if self.with_scripts { Command::Script } else { Command::Incr };
        rng.pick(&[Command::Incr, Command::Incr, script_or_incr, Command::Get])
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

        let (mut acknowledged, mut unknown_outcomes, mut replies) = (0, 0, BTreeMap::new());
        for increment in &increments {
            match increment.outcome {
                Ok(reply) => {
                    acknowledged += 1;
                    if let Some(other) = replies.insert(reply, increment) {
                        violations.push((Anomaly::DuplicateReply, format!("{other:?} and {increment:?}")));
                    }
                }
                Err(Failure::Unknown(_)) => unknown_outcomes += 1,
                Err(Failure::Rejected(_)) => {}
            }
        }

        let final_value = history.last().and_then(value).unwrap();
        if !(acknowledged..=acknowledged + unknown_outcomes).contains(&final_value) {
            let anomaly =
                if final_value < acknowledged { Anomaly::LostWrite } else { Anomaly::UnexplainedWrite };
            violations.push((
                anomaly,
                format!("final value {final_value}; increments: {acknowledged} acknowledged, {unknown_outcomes} unknown"),
            ));
        }

        for read in reads.iter().filter(|read| read.outcome.is_ok()) {
            for (anomaly, candidates) in
                [(Anomaly::StaleRead, &increments), (Anomaly::NonMonotonicRead, &reads)]
            {
                if let Some(earlier) =
                    candidates.iter().find(|other| other.precedes(read) && value(other) > value(read))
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
    fn acknowledged_operation(time: u64, command: Command, reply: i64) -> Op {
        Operation::with_times(2 * time, 2 * time + 1, command, Ok(reply))
    }

    fn failed(failure: fn(String) -> Failure) -> Op {
        Operation::with_times(0, 1, Incr, Err(failure(String::new())))
    }

    fn check<const N: usize>(history: [Op; N], final_value: i64) -> Vec<Anomaly> {
        let history: Vec<Op> =
            history.into_iter().chain([acknowledged_operation(99, Get, final_value)]).collect();
        anomalies(&Counter::check(&history))
    }

    #[test]
    fn an_increment_with_an_unknown_outcome_may_or_may_not_be_counted() {
        for final_value in [2, 3] {
            let history = [
                acknowledged_operation(0, Incr, 1),
                acknowledged_operation(0, Get, 0),
                acknowledged_operation(1, Script, 2),
                acknowledged_operation(2, Get, 2),
                failed(Failure::Unknown),
            ];
            assert_eq!(check(history, final_value), []);
        }
    }

    #[test]
    fn duplicate_replies_and_wrong_final_values_are_detected() {
        assert_eq!(
            check([acknowledged_operation(0, Incr, 1), acknowledged_operation(0, Script, 1)], 2),
            [Anomaly::DuplicateReply]
        );
        assert!(
            check([acknowledged_operation(0, Incr, 1), acknowledged_operation(1, Script, 2)], 1)
                .contains(&Anomaly::LostWrite)
        );
        assert_eq!(check([failed(Failure::Rejected)], 1), [Anomaly::UnexplainedWrite]);
        assert_eq!(check([failed(Failure::Unknown)], 2), [Anomaly::UnexplainedWrite]);
    }

    #[test]
    fn stale_and_non_monotonic_reads_are_detected() {
        assert_eq!(
            check([acknowledged_operation(0, Incr, 1), acknowledged_operation(1, Get, 0)], 1),
            [Anomaly::StaleRead]
        );
        assert_eq!(
            check(
                [
                    failed(Failure::Unknown),
                    acknowledged_operation(1, Get, 1),
                    acknowledged_operation(2, Get, 0)
                ],
                1
            ),
            [Anomaly::NonMonotonicRead]
        );
    }
}
