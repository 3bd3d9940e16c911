//! List-append transactions, run with MULTI or as Lua scripts, and checked for strict serializability.
//!
//! The method is that of the Elle checker (Kingsbury and Alvaro, 2020). Every appended element is unique, so
//! a list reveals the order in which its versions were written, and which transaction wrote each version.
//! Unlike Elle, this checker takes the version order only from the last read in the history. It reports at
//! most one dependency cycle per key group (the keys that share a prefix; see [`Workload`]), and does not
//! determine which kind of anomaly the cycle represents.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{Dependency, Graph};
use super::session::{Failure, Outcome, Session, integer};
use super::workload::{Anomaly, Operation, Violation, Workload};
use crate::rng::Rng;
use crate::support::Reply;

const KEYS: usize = 6;
const STEPS_MAX: i64 = 4;
const SCRIPT: &str = "
    local replies = {}
    for step = 1, #KEYS do
        replies[step] = ARGV[step] == 'read' and redis.call('LRANGE', KEYS[step], 0, -1)
            or redis.call('RPUSH', KEYS[step], ARGV[step])
    end
    return replies";

pub(super) struct ListAppend;

#[derive(Debug)]
pub(super) struct Transaction {
    uses_script: bool,
    /// Each step consists of the index of a key and an element to append to that key. A step whose element is
    /// `None` reads the key instead.
    steps: Vec<(usize, Option<i64>)>,
}

/// A transaction in the history. Its output has one entry per step: the list for a read, or `[new length]`
/// for an append.
type Op = Operation<Transaction, Vec<Vec<i64>>>;

impl Transaction {
    fn appends(&self) -> impl Iterator<Item = (usize, i64)> {
        self.steps.iter().filter_map(|&(key, element)| Some((key, element?)))
    }
}

impl Workload for ListAppend {
    type Input = Transaction;
    type Output = Vec<Vec<i64>>;

    fn name(&self) -> &'static str {
        "append"
    }

    fn generate(&self, rng: &mut Rng, id: i64) -> Transaction {
        let steps = (0..rng.pick(&[2, 3, STEPS_MAX]))
            .map(|step| (rng.index(KEYS), rng.pick(&[None, Some(id * STEPS_MAX + step)])))
            .collect();
        Transaction { uses_script: rng.pick(&[false, true]), steps }
    }

    fn final_read() -> Transaction {
        Transaction { uses_script: false, steps: (0..KEYS).map(|key| (key, None)).collect() }
    }

    fn label(input: &Transaction) -> &'static str {
        if input.uses_script { "Lua" } else { "MULTI" }
    }

    fn execute(session: &mut Session, prefix: &str, input: &Transaction) -> Outcome<Self::Output> {
        let steps = input.steps.iter();
        let replies = if input.uses_script {
            let keys = steps.clone().map(|(key, _)| format!("{prefix}:{key}"));
            let elements =
                steps.map(|(_, element)| element.map_or("read".into(), |element| element.to_string()));
            let arguments = keys.chain(elements).collect::<Vec<_>>().join(" ");
            session.eval(SCRIPT, &format!("{} {arguments}", input.steps.len()))?.array()
        } else {
            session.multi(steps.map(|(key, element)| match element {
                Some(element) => format!("RPUSH {prefix}:{key} {element}"),
                None => format!("LRANGE {prefix}:{key} 0 -1"),
            }))?
        };
        assert_eq!(replies.len(), input.steps.len());
        let parse = |reply| match reply {
            Reply::Array(elements) => elements.into_iter().map(integer).collect(),
            length => vec![length.integer()],
        };
        Ok(replies.into_iter().map(parse).collect())
    }

    fn check(history: &[Op]) -> Vec<Violation> {
        let mut checker = Checker {
            history,
            final_lists: history.last().unwrap().outcome.as_ref().unwrap(),
            writers: BTreeMap::new(),
            graph: Graph::new(history.len()),
            violations: Vec::new(),
        };
        for (index, operation) in history.iter().enumerate() {
            checker.writers.extend(operation.input.appends().map(|append| (append, index)));
        }
        checker.check_final_lists();
        for index in 0..history.len() {
            checker.check_atomicity(index);
            checker.check_replies(index);
        }
        checker.check_cycles();
        checker.violations
    }
}

struct Checker<'a> {
    history: &'a [Op],
    /// The final list of each key.
    final_lists: &'a [Vec<i64>],
    /// For each pair of a key and an element, the index of the transaction that appended the element.
    writers: BTreeMap<(usize, i64), usize>,
    graph: Graph,
    violations: Vec<Violation>,
}

impl Checker<'_> {
    /// The index of the transaction that appended the element at `position` in the final list of `key`.
    fn writer_at(&self, key: usize, position: usize) -> Option<usize> {
        self.writers.get(&(key, *self.final_lists[key].get(position)?)).copied()
    }

    fn report(&mut self, anomaly: Anomaly, index: usize) {
        self.violations
            .push((anomaly, format!("{:?}; final lists {:?}", self.history[index], self.final_lists)));
    }

    /// Checks that each element of the final lists was appended by some transaction and occurs only once.
    /// Adds the write-write dependencies to the graph.
    fn check_final_lists(&mut self) {
        for (key, list) in self.final_lists.iter().enumerate() {
            let mut seen = BTreeSet::new();
            for (position, element) in list.iter().enumerate() {
                let Some(writer) = self.writer_at(key, position) else {
                    self.violations.push((Anomaly::UnexplainedWrite, format!("{element} in list {key}")));
                    continue;
                };
                if !seen.insert(element) {
                    self.report(Anomaly::DuplicateWrite, writer);
                }
                if let Some(next) = self.writer_at(key, position + 1) {
                    self.graph.add(writer, next, Dependency::WriteWrite);
                }
            }
        }
    }

    /// Checks that the final lists contain either all or none of a transaction's appends: all if it was
    /// acknowledged, and none if it was rejected.
    fn check_atomicity(&mut self, index: usize) {
        let Operation { input, outcome, .. } = &self.history[index];
        let (present, missing): (Vec<_>, Vec<_>) =
            input.appends().partition(|(key, element)| self.final_lists[*key].contains(element));
        match outcome {
            Ok(_) if !missing.is_empty() => self.report(Anomaly::LostWrite, index),
            Err(Failure::Rejected(_)) if !present.is_empty() => self.report(Anomaly::AbortedWrite, index),
            _ => {}
        }
        if !present.is_empty() && !missing.is_empty() {
            self.report(Anomaly::PartialTransaction, index);
        }
    }

    /// Checks that each step saw a prefix of the final list, and adds the write-read and read-write
    /// dependencies to the graph.
    fn check_replies(&mut self, index: usize) {
        let Operation { input, outcome: Ok(replies), .. } = &self.history[index] else { return };
        let mut lengths = BTreeMap::new();
        for (&(key, element), reply) in input.steps.iter().zip(replies) {
            let list = &self.final_lists[key];
            // The length of the list before the step, or `None` if the reply contradicts the final list.
            let length_before = match element {
                Some(element) => {
                    usize::try_from(reply[0] - 1).ok().filter(|at| list.get(*at) == Some(&element))
                }
                None => list.starts_with(reply).then_some(reply.len()),
            };
            let Some(length_before) = length_before else {
                let is_aborted = |element: &i64| {
                    let writer = self.writers.get(&(key, *element));
                    writer.is_some_and(|writer| {
                        matches!(self.history[*writer].outcome, Err(Failure::Rejected(_)))
                    })
                };
                let has_read_aborted_write = element.is_none() && reply.iter().any(is_aborted);
                self.report(
                    if has_read_aborted_write { Anomaly::AbortedWrite } else { Anomaly::IncompatibleOrder },
                    index,
                );
                return;
            };
            let length_after = length_before + usize::from(element.is_some());
            if lengths.insert(key, length_after).is_some_and(|expected| expected != length_before) {
                self.report(Anomaly::InternalInconsistency, index);
            }
            if let Some(writer) = length_before.checked_sub(1).and_then(|last| self.writer_at(key, last)) {
                self.graph.add(writer, index, Dependency::WriteRead);
            }
            if let Some(writer) = self.writer_at(key, length_before) {
                self.graph.add(index, writer, Dependency::ReadWrite);
            }
        }
    }

    fn check_cycles(&mut self) {
        for (source, earlier) in self.history.iter().enumerate() {
            for (target, _) in self.history.iter().enumerate().filter(|(_, later)| earlier.precedes(later)) {
                self.graph.add(source, target, Dependency::RealTime);
            }
        }
        if let Some(cycle) = self.graph.find_cycle() {
            let describe =
                |(index, edge): &(usize, Dependency)| format!("\n  {:?} -{edge:?}->", self.history[*index]);
            self.violations.push((Anomaly::Cycle, cycle.iter().map(describe).collect()));
        }
    }
}

mod tests {
    use super::super::workload::anomalies;
    use super::{Anomaly, Failure, ListAppend, Op, Operation, Transaction, Workload};

    /// Builds an acknowledged transaction from the space-separated steps in `text`. Every element is a single
    /// digit. For example, the step `x+7:1` appends 7 to the list `x` and returns the length 1, and the step
    /// `y=78` reads `[7, 8]` from the list `y`.
    fn acknowledged(invoked: u64, completed: u64, text: &str) -> Op {
        let parse = |step: &str| {
            let key = usize::from(step.starts_with('y'));
            let mut digits: Vec<i64> = step.chars().filter_map(|c| c.to_digit(10)).map(i64::from).collect();
            ((key, step.contains('+').then(|| digits.remove(0))), digits)
        };
        let (steps, replies) = text.split(' ').map(parse).unzip();
        Operation::with_times(invoked, completed, Transaction { uses_script: false, steps }, Ok(replies))
    }

    fn failed(failure: fn(String) -> Failure, text: &str) -> Op {
        Operation { outcome: Err(failure(String::new())), ..acknowledged(0, 1, text) }
    }

    fn check<const N: usize>(history: [Op; N], final_read: &str) -> Vec<Anomaly> {
        let history: Vec<Op> = history.into_iter().chain([acknowledged(98, 99, final_read)]).collect();
        anomalies(&ListAppend::check(&history))
    }

    #[test]
    fn a_strictly_serializable_history_passes() {
        let history = [
            acknowledged(0, 1, "x+1:1 y+2:1"),
            acknowledged(2, 5, "x=1 x+3:2 x=13"),
            acknowledged(3, 4, "x=1 y=2"),
            failed(Failure::Rejected, "x+4"),
            failed(Failure::Unknown, "x+5 y+6"),
            // This transaction takes effect long after its client stopped waiting.
            failed(Failure::Unknown, "x+7 y+8"),
        ];
        assert_eq!(check(history, "x=137 y=28"), []);
    }

    #[test]
    fn lost_duplicate_unexplained_and_aborted_writes_and_partial_transactions_are_detected() {
        assert!(check([acknowledged(0, 1, "x+1:1")], "x= y=").contains(&Anomaly::LostWrite));
        assert_eq!(check([acknowledged(0, 1, "x+1:1")], "x=11 y="), [Anomaly::DuplicateWrite]);
        assert_eq!(check([], "x=1 y="), [Anomaly::UnexplainedWrite]);
        assert_eq!(check([failed(Failure::Rejected, "x+1")], "x=1 y="), [Anomaly::AbortedWrite]);
        assert_eq!(
            check([failed(Failure::Rejected, "x+1"), acknowledged(0, 1, "x=1")], "x= y="),
            [Anomaly::AbortedWrite]
        );
        assert_eq!(check([failed(Failure::Unknown, "x+1 y+2")], "x=1 y="), [Anomaly::PartialTransaction]);
    }

    #[test]
    fn replies_that_contradict_the_version_order_are_detected() {
        assert_eq!(
            check([acknowledged(0, 1, "x+1:1"), acknowledged(0, 1, "x+2:1")], "x=12 y="),
            [Anomaly::IncompatibleOrder]
        );
        assert_eq!(
            check([failed(Failure::Unknown, "x+1"), acknowledged(0, 1, "x=1")], "x= y="),
            [Anomaly::IncompatibleOrder]
        );
        assert_eq!(check([acknowledged(0, 1, "x+1:1 x=")], "x=1 y="), [Anomaly::InternalInconsistency]);
    }

    #[test]
    fn dependency_cycles_are_detected() {
        for (name, first, second, final_read) in [
            ("write cycle (G0)", "x+1:1 y+2:2", "x+3:2 y+4:1", "x=13 y=42"),
            ("intermediate read (G1b)", "x+1:1 x+2:2", "x=1", "x=12 y="),
            ("circular information flow (G1c)", "x+1:1 y=2", "y+2:1 x=1", "x=1 y=2"),
            ("read skew (G-single)", "x+1:1 y+2:1", "x=1 y=", "x=1 y=2"),
            ("write skew (G2)", "x= y+2:1", "y= x+1:1", "x=1 y=2"),
        ] {
            assert_eq!(
                check([acknowledged(0, 1, first), acknowledged(0, 1, second)], final_read),
                [Anomaly::Cycle],
                "{name}"
            );
        }
        let unknown_outcomes = [failed(Failure::Unknown, "x+1 y+2"), failed(Failure::Unknown, "x+3 y+4")];
        assert_eq!(check(unknown_outcomes, "x=13 y=42"), [Anomaly::Cycle]);
    }

    #[test]
    fn a_read_may_miss_a_concurrent_append_but_not_an_earlier_one() {
        assert_eq!(check([acknowledged(0, 2, "x+1:1"), acknowledged(1, 3, "x=")], "x=1 y="), []);
        assert_eq!(
            check([acknowledged(0, 1, "x+1:1"), acknowledged(2, 3, "x=")], "x=1 y="),
            [Anomaly::Cycle]
        );
    }
}
