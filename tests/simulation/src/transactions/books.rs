//! What transactions must have done, and what must be seen of them.
//!
//! - **Whole**: a transfer stands in the ledgers of both its accounts, or in neither, and each balance is what its ledger makes it, with what
//!   was deposited. Each job is on one list, and moved once from each.
//! - **True**: what was acknowledged is seen by whatever begins later. What was refused is never seen.
//! - **Never in part**: once a plain read has shown a transfer in one ledger, a majority holds it in the other.
//! - **In order**: nothing that was acknowledged lies between what a transaction has read of a mark and what it has written. (Strings alone:
//!   of sums and sets nothing is lost by being overlooked.)

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::Version;

use super::program::{ACCOUNTS, MARK_COUNT, Program, Seen, repeated};
use crate::checkers::ensure;
use crate::queue::Micros;

/// How something has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It was acknowledged; a plain write has this version.
    Done(Option<Version>),
    /// Nothing was done.
    Refused,
    /// It may have been done, or not.
    InDoubt,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    program: Program,
    begun_at: Micros,
    ended: Option<(Micros, End)>,
}

impl Entry {
    /// Whether whoever looked from `since` on must see it; `None`: it may be seen or not.
    fn must_be_seen(&self, since: Micros) -> Option<bool> {
        match self.ended {
            Some((at, End::Done(_))) if at < since => Some(true),
            Some((_, End::Refused)) => Some(false),
            _ => None,
        }
    }
}

/// Everything that was asked for.
#[derive(Debug, Default)]
pub(crate) struct Books {
    entries: BTreeMap<u64, Entry>,
    jobs: usize,
    /// Jobs, and the lists that they were taken from.
    moved: BTreeSet<(u64, usize)>,
    /// Some node may not have counted on another: then two lead one key, and INCR is not serial with what sets it.
    pub(super) has_fault: bool,
    /// Of each mark what transactions have read and written, and the versions of acknowledged writes.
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
        self.entries.insert(id, Entry { program, begun_at: now, ended: None });
    }

    /// `id` has ended `now`, having `seen` what it was committed on at `since`.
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
        self.judge(seen, (since, now))
    }

    /// Judges a `ledger` that a plain read shows. `held`: of each account, its ledger on each replica at that moment.
    pub(super) fn judge_shown(&self, ledger: &[u64], held: &[Vec<Vec<u64>>]) -> Verdict {
        for id in ledger {
            let Program::Transfer { from, to, .. } = self.entries[id].program else { continue };
            for replicas in [&held[from], &held[to]] {
                let holders = replicas.iter().filter(|ledger| ledger.contains(id)).count();
                ensure!(
                    2 * holders > replicas.len(),
                    "transfer {id} is shown, and the next read of its other ledger may miss it"
                );
            }
        }
        Ok(())
    }

    /// Judges what was seen by somebody who looked at some moment of this time.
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
                        "transfer {id} was seen in part: {is_there:?} {entry:?}"
                    );
                    ensure!(
                        must.is_none_or(|must| must == is_there[0]),
                        "transfer {id}: {is_there:?} {entry:?}"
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
            ensure!(repeated.is_empty(), "{repeated:?} stand twice in ledger {account}");
            ensure!(
                (least..=most).contains(balance) || self.has_fault && account == 0,
                "account {account} was seen with {balance}, and its ledger and deposits make {least} to {most}"
            );
        }
        Ok(())
    }

    fn judge_jobs(&self, seen: &Seen, since: Micros) -> Verdict {
        let repeated = repeated(seen.lists.iter().flatten().copied());
        ensure!(repeated.is_empty(), "{repeated:?} were seen twice: {:?}", seen.lists);
        let all: BTreeSet<u64> = seen.lists.iter().flatten().copied().collect();
        for (id, entry) in self.entries.iter().filter(|(_, entry)| entry.program == Program::Push) {
            let must = entry.must_be_seen(since);
            let is_wrong = must.is_some_and(|must| must != all.contains(id));
            ensure!(!is_wrong, "job {id}: {entry:?}, and it was seen: {}", all.contains(id));
        }
        Ok(())
    }

    /// Judges what is there in the end if both sides of a broken network went on: no element is lost that was acknowledged.
    pub(super) fn judge_kept(&self, seen: &Seen) -> Verdict {
        let jobs: BTreeSet<u64> = seen.lists.iter().flatten().copied().collect();
        for (id, entry) in &self.entries {
            if !matches!(entry.ended, Some((_, End::Done(_)))) {
                continue;
            }
            match entry.program {
                Program::Push if !seen.lists.is_empty() => {
                    ensure!(jobs.contains(id), "job {id} is lost: {entry:?}");
                }
                Program::Transfer { from, to, .. } if !seen.accounts.is_empty() => {
                    // The others have a string as their ledger, and the last one to write it wins.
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

    /// No transaction has overlooked what was acknowledged.
    pub(super) fn check_order(&self) -> Verdict {
        for (mark, Marked { changes, written }) in self.marks.iter().enumerate() {
            let all = changes.iter().map(|(_, after)| after).chain(written);
            for version in all {
                let overlooks = |(read, after): &&(Version, Version)| read < version && version < after;
                let overlooked = changes.iter().find(overlooks);
                ensure!(overlooked.is_none(), "{version:?} of mark {mark} was overlooked by {overlooked:?}");
            }
        }
        Ok(())
    }
}
