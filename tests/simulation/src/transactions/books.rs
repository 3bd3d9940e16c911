//! The invariants of the transaction workload.
//!
//! - **Atomic**: a transfer is in the ledgers of both its accounts, or in neither. Each balance equals the
//!   sum of its ledger and its deposits. Each job is on one list, and is moved at most once from each.
//! - **Durable**: every later operation observes an acknowledged transaction. No operation observes a
//!   rejected one.
//! - **Never partially visible**: once a plain read has returned a transfer in one ledger, every later
//!   operation observes it in both.
//! - **Unique**: no sequence number is issued twice, by INCR or by a transaction. No increment is lost, and
//!   the sequence never decreases.
//! - **Serial**: no acknowledged write to a mark lies between the version that a transaction read and the
//!   version that it wrote. (This applies only to strings: counters and sets merge concurrent writes without
//!   loss.)

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::Version;

use super::program::{ACCOUNTS, MARK_COUNT, Program, Seen, repeated};
use crate::checkers::ensure;
use crate::queue::Micros;

/// The outcome of a transaction or command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Acknowledged. Contains the version if it was a plain write.
    Done(Option<Version>),
    /// Rejected without any effect.
    Refused,
    /// The outcome is unknown.
    InDoubt,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    program: Program,
    begun_at: Micros,
    ended: Option<(Micros, End)>,
    /// When a plain read first returned it, or could have.
    shown_at: Option<Micros>,
}

impl Entry {
    /// Whether a read that started at `since` must observe the entry (`true`) or must not (`false`). `None`
    /// if either is valid.
    fn must_be_seen(&self, since: Micros) -> Option<bool> {
        match self.ended {
            Some((at, End::Done(_))) if at < since => Some(true),
            Some((_, End::Refused)) => Some(false),
            _ => self.shown_at.is_some_and(|at| at < since).then_some(true),
        }
    }

    /// If it is a transfer from or to `account`, its other account.
    fn other_account(&self, account: usize) -> Option<usize> {
        match self.program {
            Program::Transfer { from, to, .. } if from == account => Some(to),
            Program::Transfer { from, to, .. } if to == account => Some(from),
            _ => None,
        }
    }
}

/// The record of all requested transactions and commands.
#[derive(Debug, Default)]
pub(crate) struct Books {
    entries: BTreeMap<u64, Entry>,
    jobs: usize,
    /// Jobs, and the lists that they were taken from.
    moved: BTreeSet<(u64, usize)>,
    /// Each observed sequence value, with the time and whether the observing operation issued it.
    numbers: Vec<(Micros, i64, bool)>,
    /// For each mark, the versions that transactions read and wrote, and the versions of acknowledged plain
    /// writes.
    marks: [Marked; MARK_COUNT],
}

#[derive(Debug, Default)]
struct Marked {
    changes: Vec<(Version, Version)>,
    written: Vec<Version>,
}

type Verdict = Result<(), String>;

impl Books {
    pub(super) fn jobs(&self) -> usize {
        self.jobs
    }

    pub(super) fn begin(&mut self, id: u64, program: Program, now: Micros) {
        self.jobs += usize::from(program == Program::Push);
        self.entries.insert(id, Entry { program, begun_at: now, ended: None, shown_at: None });
    }

    /// Records and checks that `id` ended at `now`. Its commit started at `since`, based on the given
    /// observations.
    pub(super) fn end(
        &mut self,
        id: u64,
        end: End,
        (since, now): (Micros, Micros),
        seen: &Seen,
        is_isolated: bool,
    ) -> Verdict {
        let Some(entry) = self.entries.get_mut(&id) else { return Ok(()) };
        entry.ended = Some((now, end));
        let program = entry.program;
        ensure!(end != End::Refused || entry.shown_at.is_none(), "a read returned the transaction, but it was reported as rejected");
        let End::Done(version) = end else { return Ok(()) };
        if let (Program::Write { mark }, Some(version)) = (program, version) {
            self.marks[mark].written.push(version);
        }
        if !is_isolated {
            return Ok(());
        }
        for (marked, change) in self.marks.iter_mut().zip(&seen.marks) {
            marked.changes.push(*change);
        }
        if let (Program::Move { from }, Some(job)) = (program, seen.moved) {
            ensure!(self.moved.insert((job, from)), "job {job} was taken twice from list {from}");
        }
        if let Some(number) = seen.number {
            self.judge_number(program, number, (since, now))?;
        }
        self.judge(seen, (since, now))
    }

    /// Checks the `ledger` of `account` that a plain read returned. The read ran from `since` to `now`.
    pub(super) fn judge_shown(
        &mut self,
        account: usize,
        ledger: &[u64],
        (since, now): (Micros, Micros),
    ) -> Verdict {
        let shown: BTreeSet<u64> = ledger.iter().copied().collect();
        for (id, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.other_account(account).is_some())
        {
            let is_shown = shown.contains(id);
            ensure!(
                entry.must_be_seen(since).is_none_or(|must| must == is_shown),
                "transfer {id} has the wrong visibility ({is_shown}) in ledger {account}: {entry:?}"
            );
            if is_shown {
                entry.shown_at.get_or_insert(now);
            }
        }
        Ok(())
    }

    /// The transfers of `account` that began after `since`, and that are not known to be committed or aborted, with their other accounts.
    pub(super) fn undecided_transfers(&self, account: usize, since: Micros) -> Vec<(u64, usize)> {
        let recent = self.entries.iter().rev().take_while(|(_, entry)| entry.begun_at > since);
        let undecided = recent.filter(|(_, entry)| entry.must_be_seen(Micros::MAX).is_none());
        undecided.filter_map(|(id, entry)| Some((*id, entry.other_account(account)?))).collect()
    }

    /// Records that a read at ONE could have returned transfer `id` before `now`.
    pub(super) fn mark_visible(&mut self, id: u64, now: Micros) {
        self.entries.get_mut(&id).expect("the transfer has begun").shown_at.get_or_insert(now - 1);
    }

    /// Checks the sequence value that `program` read or issued between `since` and `now`.
    fn judge_number(&mut self, program: Program, number: i64, (since, now): (Micros, Micros)) -> Verdict {
        let adds = || {
            self.entries.values().filter(|entry| matches!(entry.program, Program::Increment | Program::Bump))
        };
        let most = adds().filter(|entry| entry.must_be_seen(since) != Some(false)).count();
        let least = adds().filter(|entry| entry.must_be_seen(since) == Some(true)).count();
        ensure!(
            (least..=most).contains(&(number as usize)),
            "the sequence is {number} after {least} to {most} increments"
        );
        // A read may return an in-doubt INCR that a later command does not observe (`docs/consistency.md`).
        let is_unanswered = |entry: &Entry| {
            entry.program == Program::Increment && matches!(entry.ended, Some((_, End::InDoubt)))
        };
        let has_unanswered = adds().any(is_unanswered);
        let earlier =
            self.numbers.iter().filter(|&&(at, _, is_drawn)| at < since && (is_drawn || !has_unanswered));
        let (before, is_drawn) =
            (earlier.map(|(_, number, _)| *number).max().unwrap_or(0), program != Program::Glance);
        ensure!(number >= before + i64::from(is_drawn), "the sequence is {number} after {before}");
        let is_repeated =
            is_drawn && self.numbers.iter().any(|&(_, other, is_drawn)| is_drawn && other == number);
        ensure!(!is_repeated, "sequence number {number} was issued twice");
        self.numbers.push((now, number, is_drawn));
        Ok(())
    }

    /// Checks the final value of the sequence.
    pub(super) fn judge_last_number(&mut self, number: i64, now: Micros) -> Verdict {
        self.judge_number(Program::Glance, number, (now, now))
    }

    /// Checks a snapshot that was taken at some instant within `time`.
    pub(super) fn judge(&self, seen: &Seen, time: (Micros, Micros)) -> Verdict {
        if !seen.accounts.is_empty() {
            self.judge_accounts(seen, time)?;
        }
        if seen.lists.is_empty() { Ok(()) } else { self.judge_jobs(seen, time.0) }
    }

    fn judge_accounts(&self, seen: &Seen, (since, now): (Micros, Micros)) -> Verdict {
        let ledger = |(_, ledger): &(i64, Vec<u64>)| ledger.iter().copied().collect();
        let ledgers: Vec<BTreeSet<u64>> = seen.accounts.iter().map(ledger).collect();
        let has = |account: usize, id: &u64| ledgers[account].contains(id);
        let mut balances = [(0, 0); ACCOUNTS];
        for (id, entry) in &self.entries {
            match entry.program {
                Program::Transfer { from, to, amount, .. } => {
                    let (must, is_there) = (entry.must_be_seen(since), [has(from, id), has(to, id)]);
                    ensure!(
                        is_there[0] == is_there[1],
                        "transfer {id} is partially visible: {is_there:?} {entry:?}"
                    );
                    ensure!(
                        must.is_none_or(|must| must == is_there[0]),
                        "transfer {id} has the wrong visibility: {is_there:?} {entry:?}"
                    );
                    for (account, delta) in [(from, -amount), (to, amount)] {
                        let delta = if is_there[0] { delta } else { 0 };
                        balances[account].0 += delta;
                        balances[account].1 += delta;
                    }
                }
                Program::Deposit { account, amount } if entry.begun_at <= now => {
                    let must = entry.must_be_seen(since);
                    balances[account].0 += if must == Some(true) { amount } else { 0 };
                    balances[account].1 += if must == Some(false) { 0 } else { amount };
                }
                _ => {}
            }
        }
        for (account, ((balance, ledger), (least, most))) in seen.accounts.iter().zip(balances).enumerate() {
            let repeated = repeated(ledger.iter().copied());
            ensure!(repeated.is_empty(), "transfers {repeated:?} occur twice in ledger {account}");
            ensure!(
                (least..=most).contains(balance),
                "account {account} has the balance {balance}, but its ledger and deposits sum to {least} to {most}"
            );
        }
        Ok(())
    }

    fn judge_jobs(&self, seen: &Seen, since: Micros) -> Verdict {
        let repeated = repeated(seen.lists.iter().flatten().copied());
        ensure!(repeated.is_empty(), "jobs {repeated:?} occur twice: {:?}", seen.lists);
        let all: BTreeSet<u64> = seen.lists.iter().flatten().copied().collect();
        for (id, entry) in self.entries.iter().filter(|(_, entry)| entry.program == Program::Push) {
            let must = entry.must_be_seen(since);
            let is_wrong = must.is_some_and(|must| must != all.contains(id));
            ensure!(!is_wrong, "job {id} has the wrong visibility ({}): {entry:?}", all.contains(id));
        }
        Ok(())
    }

    /// Checks the final state if both sides of a network partition kept serving: no acknowledged element is
    /// lost, and no transfer is partially applied.
    pub(super) fn judge_kept(&self, seen: &Seen) -> Verdict {
        let jobs: BTreeSet<u64> = seen.lists.iter().flatten().copied().collect();
        for (id, entry) in &self.entries {
            if let (Program::Transfer { from, to, .. }, false) = (entry.program, seen.accounts.is_empty()) {
                let sets = [from, to].into_iter().filter(|account| super::program::is_set(*account));
                let is_there: BTreeSet<bool> =
                    sets.map(|account| seen.accounts[account].1.contains(id)).collect();
                ensure!(is_there.len() < 2, "transfer {id} was partially applied: {entry:?}");
                let is_refused = matches!(entry.ended, Some((_, End::Refused)));
                ensure!(
                    !is_refused || !is_there.contains(&true),
                    "transfer {id} was rejected but applied: {entry:?}"
                );
            }
            if !matches!(entry.ended, Some((_, End::Done(_)))) {
                continue;
            }
            match entry.program {
                Program::Push if !seen.lists.is_empty() => {
                    ensure!(jobs.contains(id), "job {id} is lost: {entry:?}");
                }
                Program::Transfer { from, to, .. } if !seen.accounts.is_empty() => {
                    // The other accounts use a string as their ledger, which is last-write-wins.
                    for account in [from, to].into_iter().filter(|account| super::program::is_set(*account)) {
                        let is_there = seen.accounts[account].1.contains(id);
                        ensure!(is_there, "transfer {id} is lost from ledger {account}: {entry:?}");
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks for lost updates: no transaction overwrote an acknowledged write that it had not read.
    pub(super) fn check_order(&self) -> Verdict {
        for (mark, Marked { changes, written }) in self.marks.iter().enumerate() {
            let all = changes.iter().map(|(_, after)| after).chain(written);
            for version in all {
                let overlooks = |(read, after): &&(Version, Version)| read < version && version < after;
                let overlooked = changes.iter().find(overlooks);
                ensure!(overlooked.is_none(), "lost update: {version:?} of mark {mark} is within {overlooked:?}");
            }
        }
        Ok(())
    }
}
