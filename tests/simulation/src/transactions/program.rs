//! The transactions and single-key commands of the transaction workload.

use std::collections::BTreeSet;

use gyre_cluster::modify::{ExpiryChange, Modify, ModifyReply, STRING_BYTES_MAX, SetCondition, put_command};
use gyre_cluster::transaction::{Around, Draft};
use gyre_collections::Answer;
use gyre_storage::{KeyRef, Version, View};

use crate::checkers::journal::{word, words};
use crate::random::Random;

/// The number of accounts. Each has a ledger that lists the IDs of its transfers.
pub(super) const ACCOUNTS: usize = 4;
const LEDGERS: usize = ACCOUNTS;
/// The key index of the first list that jobs move through.
const LISTS: usize = LEDGERS + ACCOUNTS;
const LIST_COUNT: usize = 3;
/// The key index of the first mark: a string that all clients write.
pub(super) const MARKS: usize = LISTS + LIST_COUNT;
pub(super) const MARK_COUNT: usize = 2;
/// The key index of the counter that issues sequence numbers.
const SEQUENCE: usize = MARKS + MARK_COUNT;
pub(super) const KEYS: usize = SEQUENCE + 1;
/// The maximum number of jobs.
const JOBS_MAX: usize = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// Transfers money from one account to another.
    Transfer { from: usize, to: usize, amount: i64 },
    /// Reads all accounts and ledgers.
    Audit,
    /// Moves a job from one list to the next.
    Move { from: usize },
    /// Reads all lists.
    Count,
    /// Writes all marks.
    Mark,
    /// Reads an account's ledger, outside a transaction.
    Peek { account: usize },
    /// INCRBY of an account, outside a transaction.
    Deposit { account: usize, amount: i64 },
    /// INCR of the sequence, outside a transaction.
    Increment,
    /// Increments the sequence by GET and SET, as a script does.
    Bump,
    /// GET of the sequence, outside a transaction.
    Glance,
    /// RPUSH of a new job, outside a transaction.
    Push,
    /// SET of a mark, outside a transaction.
    Write { mark: usize },
}

/// The observations of a transaction.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Seen {
    /// Each account's balance and the transfers in its ledger.
    pub(super) accounts: Vec<(i64, Vec<u64>)>,
    /// The transfers in the single ledger that it read.
    pub(super) ledger: Vec<u64>,
    /// The jobs on each list.
    pub(super) lists: Vec<Vec<u64>>,
    /// The sequence value that it read or issued.
    pub(super) number: Option<i64>,
    /// The job that it has moved.
    pub(super) moved: Option<u64>,
    /// For each mark, the version that it read and the version that it wrote.
    pub(super) marks: Vec<(Version, Version)>,
}

/// The name of a key. It differs from all of the plan's keys.
pub(super) fn name(key: usize) -> Vec<u8> {
    match key {
        0..LEDGERS => format!("account:{key}"),
        LEDGERS..LISTS => format!("ledger:{}", key - LEDGERS),
        LISTS..MARKS => format!("jobs:{}", key - LISTS),
        SEQUENCE => "sequence".into(),
        _ => format!("mark:{}", key - MARKS),
    }
    .into_bytes()
}

/// The value that transaction `id` writes to a ledger, a list or a mark.
pub(super) fn value(id: u64) -> Vec<u8> {
    word(id).into_bytes()
}

impl Program {
    pub(super) fn pick(random: &mut Random, jobs: usize) -> Program {
        let amount = 1 + random.below(100) as i64;
        let account = random.index(ACCOUNTS);
        match random.below(170) {
            160.. => Program::Glance,
            150.. => Program::Bump,
            125.. => Program::Increment,
            100.. => Program::Peek { account },
            0..35 => {
                let to = (account + random.within(1..ACCOUNTS as u64) as usize) % ACCOUNTS;
                Program::Transfer { from: account, to, amount }
            }
            35..45 => Program::Audit,
            45..60 => Program::Move { from: random.index(LIST_COUNT - 1) },
            60..68 => Program::Count,
            68..75 => Program::Mark,
            75..84 => Program::Deposit { account, amount },
            84..92 if jobs < JOBS_MAX => Program::Push,
            _ => Program::Write { mark: random.index(MARK_COUNT) },
        }
    }

    /// Whether it is a transaction, and not a single command.
    pub(super) fn is_transaction(self) -> bool {
        self == Program::Bump || self.keys().len() > 1
    }

    /// The keys that the program reads or writes.
    pub(super) fn keys(self) -> Vec<usize> {
        match self {
            Program::Transfer { from, to, .. } => vec![from, to, LEDGERS + from, LEDGERS + to],
            Program::Audit => (0..LISTS).collect(),
            Program::Move { from } => vec![LISTS + from, LISTS + from + 1],
            Program::Count => (LISTS..MARKS).collect(),
            Program::Mark => (MARKS..SEQUENCE).collect(),
            Program::Increment | Program::Bump | Program::Glance => vec![SEQUENCE],
            Program::Deposit { account, .. } => vec![account],
            Program::Peek { account } => vec![LEDGERS + account],
            Program::Push => vec![LISTS],
            Program::Write { mark } => vec![MARKS + mark],
        }
    }

    /// The read-modify-write of a single-key command, or `None` if it is a plain read or a plain write of
    /// `value`.
    pub(super) fn single<'a>(self, value: &'a [u8], commands: &'a mut Vec<u8>) -> Option<Modify<'a>> {
        match self {
            Program::Deposit { amount, .. } => Some(Modify::Add { delta: amount }),
            Program::Increment => Some(Modify::Add { delta: 1 }),
            Program::Push => {
                put_command(commands, b"rpush", [value].into_iter());
                Some(Modify::Run { commands })
            }
            _ => None,
        }
    }

    /// Runs the program as transaction `id` on the records that were read for it.
    pub(super) fn run(self, id: u64, draft: &mut Draft, around: &Around<'_>) -> Seen {
        let mut seen = Seen::default();
        match self {
            Program::Transfer { from, to, amount } => {
                for (account, delta) in [(from, -amount), (to, amount)] {
                    add(draft, account, delta, around);
                    note(draft, account, id, around);
                }
            }
            Program::Audit => {
                let look = |account| (balance(draft, account, around), ledger(draft, account, around));
                seen.accounts = (0..ACCOUNTS).map(look).collect();
            }
            Program::Move { from } => {
                if let Some(Answer::Bytes(job)) = command(draft, LISTS + from, b"lpop", &[], around) {
                    seen.moved = words(&job).first().copied();
                    command(draft, LISTS + from + 1, b"rpush", &[&job], around);
                }
            }
            Program::Count => {
                let look = |list| array(command(draft, list, b"lrange", &[b"0", b"-1"], around));
                seen.lists = (LISTS..MARKS).map(look).collect();
            }
            Program::Mark => {
                let version = |draft: &Draft, mark| {
                    draft.get(KeyRef::new(0, &name(mark))).map(gyre_storage::Record::newest_version)
                };
                for mark in MARKS..SEQUENCE {
                    let before = version(draft, mark).unwrap_or_default();
                    set(draft, mark, &value(id), around);
                    seen.marks.push((before, version(draft, mark).unwrap_or_default()));
                }
            }
            Program::Peek { account } => seen.ledger = ledger(draft, account, around),
            Program::Glance => seen.number = Some(balance(draft, SEQUENCE, around)),
            Program::Bump => {
                let number = *seen.number.insert(balance(draft, SEQUENCE, around) + 1);
                set(draft, SEQUENCE, number.to_string().as_bytes(), around);
            }
            Program::Deposit { .. } | Program::Increment | Program::Push | Program::Write { .. } => {}
        }
        seen
    }
}

fn change(draft: &mut Draft, key: usize, modify: &Modify<'_>, around: &Around<'_>) -> ModifyReply {
    draft
        .modify(KeyRef::new(0, &name(key)), modify, around)
        .expect("the key was read, and has the right type")
}

fn set(draft: &mut Draft, key: usize, value: &[u8], around: &Around<'_>) {
    let (condition, expiry) = (SetCondition::Always, ExpiryChange::Clear);
    change(draft, key, &Modify::Set { value, form: None, condition, expiry, get: false }, around);
}

/// Runs one command on a collection and returns its reply.
fn command(
    draft: &mut Draft,
    key: usize,
    name: &[u8],
    arguments: &[&[u8]],
    around: &Around<'_>,
) -> Option<Answer> {
    let mut commands = Vec::new();
    put_command(&mut commands, name, arguments.iter().copied());
    match change(draft, key, &Modify::Run { commands: &commands }, around) {
        ModifyReply::Answers(answers) => answers.into_iter().next()?.ok(),
        _ => None,
    }
}

/// The operation tags in the strings of an array or set reply.
fn array(answer: Option<Answer>) -> Vec<u64> {
    let (Some(Answer::Array(members)) | Some(Answer::Set(members))) = answer else { return Vec::new() };
    let name = |member| if let Answer::Bytes(bytes) = member { words(&bytes).first().copied() } else { None };
    members.into_iter().filter_map(name).collect()
}

fn balance(draft: &Draft, account: usize, around: &Around<'_>) -> i64 {
    let text = draft
        .get(KeyRef::new(0, &name(account)))
        .and_then(|record| record.view(around.now))
        .and_then(View::text);
    text.map_or(0, |text| String::from_utf8_lossy(&text).parse().expect("an account balance is a number"))
}

/// Even accounts are changed by GET and SET, others by INCRBY.
fn add(draft: &mut Draft, account: usize, delta: i64, around: &Around<'_>) {
    if account.is_multiple_of(2) {
        let after = balance(draft, account, around) + delta;
        set(draft, account, after.to_string().as_bytes(), around);
    } else {
        change(draft, account, &Modify::Add { delta }, around);
    }
}

/// Even accounts have a set as their ledger, others a string.
pub(super) fn is_set(account: usize) -> bool {
    account.is_multiple_of(2)
}

fn note(draft: &mut Draft, account: usize, id: u64, around: &Around<'_>) {
    let (key, value) = (LEDGERS + account, value(id));
    if is_set(account) {
        command(draft, key, b"sadd", &[&value], around);
    } else {
        change(draft, key, &Modify::Append { value: &value, bytes_max: STRING_BYTES_MAX }, around);
    }
}

fn ledger(draft: &mut Draft, account: usize, around: &Around<'_>) -> Vec<u64> {
    if is_set(account) {
        return array(command(draft, LEDGERS + account, b"smembers", &[], around));
    }
    let record = draft.get(KeyRef::new(0, &name(LEDGERS + account)));
    let text = record.and_then(|record| record.view(around.now)).and_then(View::text);
    text.map_or_else(Vec::new, |text| words(&text))
}

/// The IDs that occur more than once in `ids`.
pub(super) fn repeated(ids: impl Iterator<Item = u64>) -> BTreeSet<u64> {
    let mut known = BTreeSet::new();
    ids.filter(|id| !known.insert(*id)).collect()
}
