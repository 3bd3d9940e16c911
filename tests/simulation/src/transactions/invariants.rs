//! The invariants of the transaction workload.
//!
//! The workload transfers money between *accounts*, and lists the ID of each transfer in the *ledgers* of
//! both accounts. It also moves *jobs* from one list to the next, and draws numbers from a counter, the
//! *sequence*. A *plain* read or write is a single command outside a transaction.
//!
//! - **Atomicity**: a transfer is in the ledgers of both its accounts, or in neither. An account's balance
//!   equals the sum of the transfers in its ledger and of its deposits. Each job is on exactly one list, and
//!   is taken from any given list at most once.
//! - **Durability**: once a transaction is acknowledged, every later operation observes it. No operation
//!   observes a rejected transaction.
//! - **Atomic visibility**: once a plain read has returned a transfer in one ledger, every later
//!   operation observes it in both.
//! - **Job order**: the jobs pass through the lists in the order of their pushes. A push with an unknown outcome
//!   never appears before a job that a read has returned without it.
//! - **Uniqueness**: no sequence number is issued twice, by `INCR` or by a transaction. No increment is lost,
//!   and the sequence never decreases.
//! - **Serializability**: if a transaction reads and then writes a *register* (here, a string key that all
//!   clients write), no other acknowledged write has a version between the one that the transaction read and
//!   the one that it wrote. (This is checked only for strings, because counters and sets merge concurrent
//!   writes without loss.)

use std::collections::BTreeSet;

use gyre_storage::Version;

use super::program::{ACCOUNT_COUNT, Observations, Program, REGISTER_COUNT, duplicates};
use crate::checkers::{Verdict, ensure};
use crate::queue::Micros;

/// The outcome of a transaction or command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransactionStatus {
    /// Acknowledged. For a plain write, the field holds the version that the write was given.
    Done(Option<Version>),
    /// Rejected without any effect.
    Rejected,
    /// The client cannot tell whether it took effect, for example after a timeout.
    OutcomeUnknown,
}

/// One transaction or command that a client has requested.
#[derive(Clone, Copy, Debug)]
struct HistoryEntry {
    program: Program,
    started_at: Micros,
    /// When and how the transaction or command ended, or `None` while it is in progress.
    ended: Option<(Micros, TransactionStatus)>,
    /// When a plain read first returned the entry's writes, or when they were first found on a replica, where
    /// a read at ONE could have returned them.
    visible_at: Option<Micros>,
}

impl HistoryEntry {
    /// Returns `Some(true)` if a read that began at `read_start` must observe the entry's writes,
    /// `Some(false)` if it must not observe them, and `None` if both results are valid.
    fn required_visibility(&self, read_start: Micros) -> Option<bool> {
        match self.ended {
            Some((at, TransactionStatus::Done(_))) if at < read_start => Some(true),
            Some((_, TransactionStatus::Rejected)) => Some(false),
            _ => self.visible_at.is_some_and(|at| at < read_start).then_some(true),
        }
    }

    /// Whether the entry increments the sequence.
    fn is_increment(&self) -> bool {
        matches!(
            self.program,
            Program::IncrementSequence
                | Program::IncrementSequenceByScript
                | Program::IncrementSequenceInMulti
        )
    }

    /// If the entry is a transfer from or to `account`, returns the account at the transfer's other end.
    fn other_account(&self, account: usize) -> Option<usize> {
        match self.program {
            Program::Transfer { from, to, .. } if from == account => Some(to),
            Program::Transfer { from, to, .. } if to == account => Some(from),
            _ => None,
        }
    }
}

/// Keeps the history of all requested transactions and commands, and checks the invariants against it.
#[derive(Debug, Default)]
pub(crate) struct TransactionChecker {
    /// The transactions and commands with their IDs, sorted by ID. Most checks scan all of them.
    entries: Vec<(u64, HistoryEntry)>,
    /// The number of jobs that clients have tried to push.
    job_count: usize,
    /// One pair for each move of a job: the job's ID, and the index of the list that it was taken from.
    moved_jobs: BTreeSet<(u64, usize)>,
    /// The longest sequence of jobs that a read has returned, from the oldest to the newest.
    job_order: Vec<u64>,
    /// Whether a fault may interrupt a two-phase compare-and-set. Its votes are not durable, so a plain command
    /// with an unknown outcome may then take effect out of order (`docs/consistency.md`).
    may_lose_votes: bool,
    /// For each operation that returned a sequence value: when it ended, the value, and whether it issued the
    /// value by an increment (`true`) or only read it (`false`).
    sequence_values: Vec<(Micros, i64, bool)>,
    /// For each register, the versions that transactions read and wrote, and the versions of acknowledged
    /// plain writes.
    registers: [RegisterHistory; REGISTER_COUNT],
}

#[derive(Debug, Default)]
struct RegisterHistory {
    /// For each transaction, the version that it read and the version that it wrote.
    updates: Vec<(Version, Version)>,
    plain_writes: Vec<Version>,
}

/// A set of the IDs in the history, with one flag for each ID. Every read is checked against the whole
/// history, so lookups must take constant time.
struct IdSet(Vec<bool>);

impl IdSet {
    fn contains(&self, id: &u64) -> bool {
        self.0[*id as usize]
    }
}

impl TransactionChecker {
    pub(super) fn new(may_lose_votes: bool) -> TransactionChecker {
        TransactionChecker { may_lose_votes, ..TransactionChecker::default() }
    }

    pub(super) fn job_count(&self) -> usize {
        self.job_count
    }

    pub(super) fn begin(&mut self, id: u64, program: Program, now: Micros) {
        self.job_count += usize::from(program == Program::PushJob);
        let index = self.entries.partition_point(|(other_id, _)| *other_id < id);
        self.entries
            .insert(index, (id, HistoryEntry { program, started_at: now, ended: None, visible_at: None }));
    }

    /// The set of `ids`, which a read has returned.
    ///
    /// # Panics
    /// If one of them is greater than the ID of every transaction or command that has begun.
    fn id_set<'a>(&self, ids: impl IntoIterator<Item = &'a u64>) -> IdSet {
        let mut flags = vec![false; self.entries.last().map_or(0, |(id, _)| *id as usize + 1)];
        for &id in ids {
            *flags.get_mut(id as usize).expect("a read returns only IDs that clients have written") = true;
        }
        IdSet(flags)
    }

    fn entry_mut(&mut self, id: u64) -> Option<&mut HistoryEntry> {
        let index = self.entries.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        Some(&mut self.entries[index].1)
    }

    /// Records that the transaction or command `id` ended with `status` at `now`, and checks the values that
    /// it read (`observed`). `start` is when its last attempt to commit began. The values are checked only if
    /// `is_serializable` is set, which means that this run must guarantee serializability.
    pub(super) fn end(
        &mut self,
        id: u64,
        status: TransactionStatus,
        (start, now): (Micros, Micros),
        observed: &Observations,
        is_serializable: bool,
    ) -> Verdict {
        let Some(entry) = self.entry_mut(id) else { return Ok(()) };
        entry.ended = Some((now, status));
        let program = entry.program;
        ensure!(
            status != TransactionStatus::Rejected || entry.visible_at.is_none(),
            "the transaction was reported as rejected, although its writes were visible to reads"
        );
        let TransactionStatus::Done(version) = status else { return Ok(()) };
        if let (Program::SetRegister { register }, Some(version)) = (program, version) {
            self.registers[register].plain_writes.push(version);
        }
        if !is_serializable {
            return Ok(());
        }
        for (register_history, update) in self.registers.iter_mut().zip(&observed.registers) {
            register_history.updates.push(*update);
        }
        if let (Program::MoveJob { from }, Some(job)) = (program, observed.moved_job) {
            ensure!(self.moved_jobs.insert((job, from)), "job {job} was taken twice from list {from}");
        }
        if let Some(number) = observed.sequence_value {
            self.check_sequence_value(program, number, (start, now))?;
        }
        for (account, ledger) in &observed.ledgers {
            self.check_ledger_read(*account, ledger, (start, now))?;
        }
        if let [(account, ledger), (other_account, other_ledger)] = &observed.ledgers[..] {
            let (ledger, other_ledger) = (self.id_set(ledger), self.id_set(other_ledger));
            for (id, entry) in &self.entries {
                let is_shared = entry.other_account(*account) == Some(*other_account);
                ensure!(
                    !is_shared || ledger.contains(id) == other_ledger.contains(id),
                    "MGET found transfer {id} in only one of its two ledgers: {entry:?}"
                );
            }
        }
        self.check_snapshot(observed, (start, now))
    }

    /// Checks the `ledger` of `account` that a read returned. The read ran from `start` to `now`.
    fn check_ledger_read(
        &mut self,
        account: usize,
        ledger: &[u64],
        (start, now): (Micros, Micros),
    ) -> Verdict {
        let returned_ids = self.id_set(ledger);
        for (id, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.other_account(account).is_some())
        {
            let is_returned = returned_ids.contains(id);
            ensure!(
                entry.required_visibility(start).is_none_or(|expected| expected == is_returned),
                "ledger {account} wrongly includes or omits transfer {id} (included: {is_returned}): \
                 {entry:?}"
            );
            if is_returned {
                entry.visible_at.get_or_insert(now);
            }
        }
        Ok(())
    }

    /// The transfers from or to `account` that began after `since`, and that are not known to be committed or
    /// aborted. Each is returned as its ID and the other account that it involves.
    pub(super) fn undecided_transfers(&self, account: usize, since: Micros) -> Vec<(u64, usize)> {
        let recent_entries = self.entries.iter().rev().take_while(|(_, entry)| entry.started_at > since);
        let undecided_entries =
            recent_entries.filter(|(_, entry)| entry.required_visibility(Micros::MAX).is_none());
        undecided_entries.filter_map(|(id, entry)| Some((*id, entry.other_account(account)?))).collect()
    }

    /// Records that a read at ONE could have returned transfer `id` before `now`.
    pub(super) fn mark_visible(&mut self, id: u64, now: Micros) {
        self.entry_mut(id).expect("the transfer has begun").visible_at.get_or_insert(now - 1);
    }

    /// Checks the sequence value that `program` read or issued between `start` and `now`.
    fn check_sequence_value(
        &mut self,
        program: Program,
        number: i64,
        (start, now): (Micros, Micros),
    ) -> Verdict {
        let (mut min, mut max, mut has_unknown_outcome) = (0, 0, false);
        for (_, entry) in self.entries.iter().filter(|(_, entry)| entry.is_increment()) {
            let expected = entry.required_visibility(start);
            min += usize::from(expected == Some(true));
            max += usize::from(expected != Some(false));
            has_unknown_outcome |= entry.program == Program::IncrementSequence
                && matches!(entry.ended, Some((_, TransactionStatus::OutcomeUnknown)));
        }
        ensure!(
            (min..=max).contains(&(number as usize)),
            "the sequence is {number}, but between {min} and {max} increments have taken effect"
        );
        // If the outcome of a two-phase `INCR` is unknown, a read may observe that increment although a later
        // command does not. In that case, compare `number` only with the values that increments issued, and
        // ignore the values that reads returned.
        has_unknown_outcome &= self.may_lose_votes;
        let earlier_values = self
            .sequence_values
            .iter()
            .filter(|&&(at, _, is_issued)| at < start && (is_issued || !has_unknown_outcome));
        let (previous_max, is_issued) = (
            earlier_values.map(|(_, number, _)| *number).max().unwrap_or(0),
            program != Program::ReadSequence,
        );
        ensure!(
            number >= previous_max + i64::from(is_issued),
            "the sequence went from {previous_max} to {number}"
        );
        let is_duplicate = is_issued
            && self
                .sequence_values
                .iter()
                .any(|&(_, earlier_number, is_issued)| is_issued && earlier_number == number);
        ensure!(!is_duplicate, "sequence number {number} was issued twice");
        self.sequence_values.push((now, number, is_issued));
        Ok(())
    }

    /// Checks the final value of the sequence.
    pub(super) fn check_final_sequence_value(&mut self, number: i64, now: Micros) -> Verdict {
        self.check_sequence_value(Program::ReadSequence, number, (now, now))
    }

    /// Checks the accounts and job lists that a transaction read (`observed`). They must show the state at a
    /// single instant within `period`, which is a pair of a start time and an end time.
    pub(super) fn check_snapshot(&mut self, observed: &Observations, period: (Micros, Micros)) -> Verdict {
        if !observed.accounts.is_empty() {
            self.check_accounts(observed, period)?;
        }
        if observed.lists.is_empty() {
            return Ok(());
        }
        self.check_jobs(observed, period.0)?;
        if self.may_lose_votes { Ok(()) } else { self.check_job_order(observed) }
    }

    /// Checks that of any two reads of the lists, one has returned a prefix of the other's jobs.
    fn check_job_order(&mut self, observed: &Observations) -> Verdict {
        let jobs = Vec::from_iter(observed.lists.iter().rev().flatten().copied());
        ensure!(
            jobs.starts_with(&self.job_order) || self.job_order.starts_with(&jobs),
            "the order of the jobs has changed from {:?} to {jobs:?}",
            self.job_order
        );
        if jobs.len() > self.job_order.len() {
            self.job_order = jobs;
        }
        Ok(())
    }

    fn check_accounts(&self, observed: &Observations, (start, now): (Micros, Micros)) -> Verdict {
        let ledgers: Vec<IdSet> = observed.accounts.iter().map(|(_, ledger)| self.id_set(ledger)).collect();
        let ledger_contains = |account: usize, id: &u64| ledgers[account].contains(id);
        // The lowest and the highest valid balance of each account.
        let mut balance_ranges = [(0, 0); ACCOUNT_COUNT];
        for (id, entry) in &self.entries {
            match entry.program {
                Program::Transfer { from, to, amount, .. } => {
                    let (expected, is_present) = (
                        entry.required_visibility(start),
                        [ledger_contains(from, id), ledger_contains(to, id)],
                    );
                    ensure!(
                        is_present[0] == is_present[1],
                        "transfer {id} is in only one of its two ledgers ({is_present:?}): {entry:?}"
                    );
                    ensure!(
                        expected.is_none_or(|expected| expected == is_present[0]),
                        "the ledgers wrongly include or omit transfer {id} ({is_present:?}): {entry:?}"
                    );
                    for (account, delta) in [(from, -amount), (to, amount)] {
                        let delta = if is_present[0] { delta } else { 0 };
                        balance_ranges[account].0 += delta;
                        balance_ranges[account].1 += delta;
                    }
                }
                Program::Deposit { account, amount } if entry.started_at <= now => {
                    let expected = entry.required_visibility(start);
                    balance_ranges[account].0 += if expected == Some(true) { amount } else { 0 };
                    balance_ranges[account].1 += if expected == Some(false) { 0 } else { amount };
                }
                _ => {}
            }
        }
        for (account, ((balance, ledger), (min, max))) in
            observed.accounts.iter().zip(balance_ranges).enumerate()
        {
            let duplicate_ids = duplicates(ledger.iter().copied());
            ensure!(duplicate_ids.is_empty(), "transfers {duplicate_ids:?} occur twice in ledger {account}");
            ensure!(
                (min..=max).contains(balance),
                "account {account} has balance {balance}, but its ledger and deposits imply {min}..={max}"
            );
        }
        Ok(())
    }

    fn check_jobs(&self, observed: &Observations, start: Micros) -> Verdict {
        let duplicate_ids = duplicates(observed.lists.iter().flatten().copied());
        ensure!(duplicate_ids.is_empty(), "jobs {duplicate_ids:?} occur twice: {:?}", observed.lists);
        let jobs_on_lists = self.id_set(observed.lists.iter().flatten());
        for (id, entry) in self.entries.iter().filter(|(_, entry)| entry.program == Program::PushJob) {
            let expected = entry.required_visibility(start);
            let is_wrong = expected.is_some_and(|expected| expected != jobs_on_lists.contains(id));
            ensure!(
                !is_wrong,
                "the lists wrongly include or omit job {id} (included: {}): {entry:?}",
                jobs_on_lists.contains(id)
            );
        }
        Ok(())
    }

    /// Checks the final state of a run in which both sides of a network partition may have kept serving: no
    /// acknowledged job, transfer or increment is lost, and no transfer is partially applied.
    pub(super) fn check_nothing_lost(&self, observed: &Observations) -> Verdict {
        let jobs_on_lists = self.id_set(observed.lists.iter().flatten());
        for (id, entry) in &self.entries {
            if let (Program::Transfer { from, to, .. }, false) = (entry.program, observed.accounts.is_empty())
            {
                let accounts_with_set_ledger =
                    [from, to].into_iter().filter(|account| super::program::is_ledger_a_set(*account));
                let is_present: BTreeSet<bool> = accounts_with_set_ledger
                    .map(|account| observed.accounts[account].1.contains(id))
                    .collect();
                ensure!(is_present.len() < 2, "transfer {id} was partially applied: {entry:?}");
                let is_rejected = matches!(entry.ended, Some((_, TransactionStatus::Rejected)));
                ensure!(
                    !is_rejected || !is_present.contains(&true),
                    "transfer {id} was rejected but applied: {entry:?}"
                );
            }
            if !matches!(entry.ended, Some((_, TransactionStatus::Done(_)))) {
                continue;
            }
            match entry.program {
                Program::PushJob if !observed.lists.is_empty() => {
                    ensure!(jobs_on_lists.contains(id), "job {id} is lost: {entry:?}");
                }
                Program::Transfer { from, to, .. } if !observed.accounts.is_empty() => {
                    // Only ledgers that are sets are checked. A ledger that is a string may lose a transfer,
                    // because the last write wins.
                    for account in
                        [from, to].into_iter().filter(|account| super::program::is_ledger_a_set(*account))
                    {
                        let is_present = observed.accounts[account].1.contains(id);
                        ensure!(is_present, "transfer {id} is missing from ledger {account}: {entry:?}");
                    }
                }
                _ => {}
            }
        }
        if observed.accounts.is_empty() { Ok(()) } else { self.check_increments_add_up(observed) }
    }

    /// Checks the final balances that only `INCRBY` writes. They are counters, so they lose no increment in a partition.
    fn check_increments_add_up(&self, observed: &Observations) -> Verdict {
        for account in super::program::STRING_LEDGER_ACCOUNTS {
            let (mut min, mut max) = (0, 0);
            for (id, entry) in &self.entries {
                let (delta, other_account) = match entry.program {
                    Program::Transfer { from, to, amount } if from == account => (-amount, Some(to)),
                    Program::Transfer { from, to, amount } if to == account => (amount, Some(from)),
                    Program::Deposit { account: to, amount } if to == account => (amount, None),
                    _ => continue,
                };
                let set_ledger = other_account.filter(|other| super::program::is_ledger_a_set(*other));
                let is_in_ledger = set_ledger.map(|other| observed.accounts[other].1.contains(id));
                match is_in_ledger.or(entry.required_visibility(Micros::MAX)) {
                    Some(true) => (min, max) = (min + delta, max + delta),
                    Some(false) => {}
                    None => (min, max) = (min + delta.min(0), max + delta.max(0)),
                }
            }
            let balance = observed.accounts[account].0;
            ensure!(
                (min..=max).contains(&balance),
                "account {account} has balance {balance}, but its increments add up to {min}..={max}"
            );
        }
        Ok(())
    }

    /// Checks for lost updates: no transaction overwrote an acknowledged write that it had not read.
    pub(super) fn check_lost_updates(&self) -> Verdict {
        for (register, RegisterHistory { updates, plain_writes }) in self.registers.iter().enumerate() {
            let written_versions = updates.iter().map(|(_, written)| written).chain(plain_writes);
            for version in written_versions {
                let spans_version =
                    |(read, written): &&(Version, Version)| read < version && version < written;
                let lost_update = updates.iter().find(spans_version);
                ensure!(
                    lost_update.is_none(),
                    "lost update: {version:?} of register {register} lies between the versions that a \
                     transaction read and wrote: {lost_update:?}"
                );
            }
        }
        Ok(())
    }
}
