//! Bank transfers, run as Lua scripts or as transactions with WATCH. Accounts start at 0 and may be
//! overdrawn, so their total must remain 0.

use super::session::{Outcome, Session, integer};
use super::workload::{Anomaly, Operation, Violation, Workload};
use crate::rng::Rng;

const ACCOUNTS: usize = 5;
/// The script of a transfer. It uses GET and SET, because with INCRBY the total would remain correct even if
/// scripts were not isolated from each other, and the workload would detect nothing.
const SCRIPT: &str = "
    redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) - ARGV[1])
    redis.call('SET', KEYS[2], (redis.call('GET', KEYS[2]) or 0) + ARGV[1])";

pub(super) struct Bank;

#[derive(Debug)]
pub(super) enum Request {
    Transfer { uses_script: bool, from: usize, to: usize, amount: i64 },
    ReadAll,
}

impl Workload for Bank {
    type Input = Request;
    /// The balances for a read; empty for a transfer.
    type Output = Vec<i64>;

    fn name(&self) -> &'static str {
        "bank"
    }

    fn generate(&self, rng: &mut Rng, id: i64) -> Request {
        if rng.below(4) == 0 {
            return Request::ReadAll;
        }
        let accounts = rng.shuffled((0..ACCOUNTS).collect());
        // Each transfer has a different amount. If two anomalies both change the total, the two changes are
        // then unlikely to cancel each other out.
        Request::Transfer {
            uses_script: rng.pick(&[false, true]),
            from: accounts[0],
            to: accounts[1],
            amount: id + 1,
        }
    }

    fn final_read() -> Request {
        Request::ReadAll
    }

    fn label(input: &Request) -> &'static str {
        match input {
            Request::Transfer { uses_script: true, .. } => "Lua",
            Request::Transfer { uses_script: false, .. } => "WATCH",
            Request::ReadAll => "read",
        }
    }

    fn execute(session: &mut Session, prefix: &str, input: &Request) -> Outcome<Vec<i64>> {
        let Request::Transfer { uses_script, from, to, amount } = *input else {
            let balances = session.multi((0..ACCOUNTS).map(|account| format!("GET {prefix}:{account}")))?;
            return Ok(balances.into_iter().map(integer).collect());
        };
        let (from, to) = (format!("{prefix}:{from}"), format!("{prefix}:{to}"));
        if uses_script {
            session.eval(SCRIPT, &format!("2 {from} {to} {amount}"))?;
        } else {
            session.run_read_only(&format!("WATCH {from} {to}"))?;
            let from_balance = integer(session.run_read_only(&format!("GET {from}"))?) - amount;
            let to_balance = integer(session.run_read_only(&format!("GET {to}"))?) + amount;
            session.multi([format!("SET {from} {from_balance}"), format!("SET {to} {to_balance}")])?;
        }
        Ok(Vec::new())
    }

    fn check(history: &[Operation<Request, Vec<i64>>]) -> Vec<Violation> {
        history
            .iter()
            .filter(|read| read.outcome.as_ref().is_ok_and(|balances| balances.iter().sum::<i64>() != 0))
            .map(|read| {
                (Anomaly::WrongTotal, format!("{read:?}; final state {:?}", history.last().unwrap().outcome))
            })
            .collect()
    }
}

mod tests {
    use super::super::workload::anomalies;
    use super::{Anomaly, Bank, Operation, Request, Workload};

    #[test]
    fn a_wrong_total_is_detected_in_any_read() {
        let check = |reads: [[i64; 2]; 2]| {
            anomalies(&Bank::check(
                &reads.map(|read| Operation::with_times(0, 1, Request::ReadAll, Ok(read.to_vec()))),
            ))
        };
        assert_eq!(check([[0, 0], [-5, 5]]), []);
        assert_eq!(check([[-5, 0], [-5, 5]]), [Anomaly::WrongTotal]);
        assert_eq!(check([[0, 0], [0, 5]]), [Anomaly::WrongTotal]);
    }
}
