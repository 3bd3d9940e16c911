//! The transactions and single-key commands of the transaction workload.
//!
//! Keys are identified by an index. In index order, they are: the account balances, the accounts' ledgers,
//! the job lists, the registers, and the sequence counter.

use std::collections::BTreeSet;

use gyre_cluster::rmw::{ExpiryChange, Rmw, RmwReply, STRING_BYTES_MAX, SetCondition, put_command};
use gyre_cluster::transaction::{WriteSet, WriteSetEnv};
use gyre_commands::CollectionReply;
use gyre_storage::{KeyRef, UnixMillis, ValueView, Version};

use crate::checkers::journal::{marker, marker_tags};
use crate::random::Random;

/// The number of accounts. Each has a ledger that lists the IDs of its transfers.
pub(super) const ACCOUNT_COUNT: usize = 4;
/// The key index of the first account's ledger.
const FIRST_LEDGER: usize = ACCOUNT_COUNT;
/// The key index of the first job list. A *job* is a list element with a unique ID, which transactions move
/// from each list to the next.
const FIRST_LIST: usize = FIRST_LEDGER + ACCOUNT_COUNT;
const LIST_COUNT: usize = 3;
/// The key index of the first register. In this workload, a *register* is a string key that all clients
/// write, so that the checker can detect lost updates.
pub(super) const FIRST_REGISTER: usize = FIRST_LIST + LIST_COUNT;
pub(super) const REGISTER_COUNT: usize = 2;
/// The key index of the counter that issues sequence numbers.
const SEQUENCE_KEY: usize = FIRST_REGISTER + REGISTER_COUNT;
pub(super) const KEY_COUNT: usize = SEQUENCE_KEY + 1;
/// The maximum number of jobs that clients push in one run.
const JOBS_MAX: usize = 150;

/// What a client asks a node to run: a transaction, or a single-key command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// Transfers money from one account to another, and adds the transfer's ID to the ledgers of both.
    Transfer { from: usize, to: usize, amount: i64 },
    /// Reads the balances and ledgers of all accounts.
    ReadAccounts,
    /// Moves a job from one list to the next.
    MoveJob { from: usize },
    /// Reads all lists.
    ReadLists,
    /// Writes all registers.
    WriteAllRegisters,
    /// Reads an account's ledger, outside a transaction.
    ReadLedger { account: usize },
    /// `INCRBY` of an account's balance, outside a transaction.
    Deposit { account: usize, amount: i64 },
    /// `INCR` of the sequence, outside a transaction.
    IncrementSequence,
    /// Increments the sequence with `GET` and `SET` in one transaction, as a script would.
    IncrementSequenceByScript,
    /// `GET` of the sequence, outside a transaction.
    ReadSequence,
    /// `RPUSH` of a new job, outside a transaction.
    PushJob,
    /// `SET` of a register, outside a transaction.
    SetRegister { register: usize },
}

/// The inputs that a [`Program`] receives from its node. The fields are those of [`WriteSetEnv`], except that
/// `writer_id` is a function of the key, as in the server, and `version_after` is named `stamp`.
pub(super) struct ProgramEnv<'a> {
    pub(super) now: UnixMillis,
    pub(super) actor: u64,
    pub(super) writer_id: &'a dyn Fn(KeyRef<'_>) -> u64,
    pub(super) stamp: &'a dyn Fn(Version) -> Version,
}

/// What a [`Program`] has read and written. Each program fills in only the fields that apply to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Observations {
    /// Each account's balance and the transfers in its ledger.
    pub(super) accounts: Vec<(i64, Vec<u64>)>,
    /// The transfers in the ledger that [`Program::ReadLedger`] read.
    pub(super) ledger: Vec<u64>,
    /// The jobs on each list.
    pub(super) lists: Vec<Vec<u64>>,
    /// The sequence value that the program read or issued.
    pub(super) sequence_value: Option<i64>,
    /// The job that the program moved.
    pub(super) moved_job: Option<u64>,
    /// For each register, the version that the program read and the version that it wrote.
    pub(super) registers: Vec<(Version, Version)>,
}

/// The name of the key with index `key`. These names differ from those of the keys in `RunPlan::keys`, which
/// the simulation's single-key workload uses. The registers are named `mark:N`. Do not change any of the
/// names: a key's name determines its replicas, so after a change no seed would reproduce its earlier run.
pub(super) fn key_name(key: usize) -> Vec<u8> {
    match key {
        0..FIRST_LEDGER => format!("account:{key}"),
        FIRST_LEDGER..FIRST_LIST => format!("ledger:{}", key - FIRST_LEDGER),
        FIRST_LIST..FIRST_REGISTER => format!("jobs:{}", key - FIRST_LIST),
        SEQUENCE_KEY => "sequence".into(),
        _ => format!("mark:{}", key - FIRST_REGISTER),
    }
    .into_bytes()
}

/// The value that transaction `id` writes to a ledger, a list or a register: a string that contains `id`, so
/// that a read reveals which transaction wrote it.
pub(super) fn value_with_id(id: u64) -> Vec<u8> {
    marker(id).into_bytes()
}

impl Program {
    /// Chooses a random program. `job_count` is the number of jobs that clients have tried to push so far.
    pub(super) fn pick(random: &mut Random, job_count: usize) -> Program {
        let amount = 1 + random.below(100) as i64;
        let account = random.index(ACCOUNT_COUNT);
        match random.below(170) {
            160.. => Program::ReadSequence,
            150.. => Program::IncrementSequenceByScript,
            125.. => Program::IncrementSequence,
            100.. => Program::ReadLedger { account },
            0..35 => {
                let to = (account + random.within(1..ACCOUNT_COUNT as u64) as usize) % ACCOUNT_COUNT;
                Program::Transfer { from: account, to, amount }
            }
            35..45 => Program::ReadAccounts,
            45..60 => Program::MoveJob { from: random.index(LIST_COUNT - 1) },
            60..68 => Program::ReadLists,
            68..75 => Program::WriteAllRegisters,
            75..84 => Program::Deposit { account, amount },
            84..92 if job_count < JOBS_MAX => Program::PushJob,
            _ => Program::SetRegister { register: random.index(REGISTER_COUNT) },
        }
    }

    /// Whether the program is a transaction, and not a single command.
    pub(super) fn is_transaction(self) -> bool {
        self == Program::IncrementSequenceByScript || self.keys().len() > 1
    }

    /// The keys that the program reads or writes.
    pub(super) fn keys(self) -> Vec<usize> {
        match self {
            Program::Transfer { from, to, .. } => vec![from, to, FIRST_LEDGER + from, FIRST_LEDGER + to],
            Program::ReadAccounts => (0..FIRST_LIST).collect(),
            Program::MoveJob { from } => vec![FIRST_LIST + from, FIRST_LIST + from + 1],
            Program::ReadLists => (FIRST_LIST..FIRST_REGISTER).collect(),
            Program::WriteAllRegisters => (FIRST_REGISTER..SEQUENCE_KEY).collect(),
            Program::IncrementSequence | Program::IncrementSequenceByScript | Program::ReadSequence => {
                vec![SEQUENCE_KEY]
            }
            Program::Deposit { account, .. } => vec![account],
            Program::ReadLedger { account } => vec![FIRST_LEDGER + account],
            Program::PushJob => vec![FIRST_LIST],
            Program::SetRegister { register } => vec![FIRST_REGISTER + register],
        }
    }

    /// The read-modify-write that this single-key command performs, or `None` if the command is a read or a
    /// blind write. `value` is the job to push, and `commands` is the buffer into which the `RPUSH` is
    /// encoded.
    pub(super) fn single_key_rmw<'a>(self, value: &'a [u8], commands: &'a mut Vec<u8>) -> Option<Rmw<'a>> {
        match self {
            Program::Deposit { amount, .. } => Some(Rmw::Add { delta: amount }),
            Program::IncrementSequence => Some(Rmw::Add { delta: 1 }),
            Program::PushJob => {
                put_command(commands, b"rpush", [value].into_iter());
                Some(Rmw::Collection { commands })
            }
            _ => None,
        }
    }

    /// Runs the program as transaction `id`. `write_set` must already contain the records of the program's
    /// keys, and buffers the program's writes.
    pub(super) fn run(self, id: u64, write_set: &mut WriteSet, env: &ProgramEnv<'_>) -> Observations {
        let mut observed = Observations::default();
        match self {
            Program::Transfer { from, to, amount } => {
                for (account, delta) in [(from, -amount), (to, amount)] {
                    add_to_balance(write_set, account, delta, env);
                    append_to_ledger(write_set, account, id, env);
                }
            }
            Program::ReadAccounts => {
                let read =
                    |account| (read_integer(write_set, account, env), read_ledger(write_set, account, env));
                observed.accounts = (0..ACCOUNT_COUNT).map(read).collect();
            }
            Program::MoveJob { from } => {
                if let Some(CollectionReply::Bytes(job)) =
                    run_command(write_set, FIRST_LIST + from, b"lpop", &[], env)
                {
                    observed.moved_job = marker_tags(&job).first().copied();
                    run_command(write_set, FIRST_LIST + from + 1, b"rpush", &[&job], env);
                }
            }
            Program::ReadLists => {
                let read = |list| ids_in_reply(run_command(write_set, list, b"lrange", &[b"0", b"-1"], env));
                observed.lists = (FIRST_LIST..FIRST_REGISTER).map(read).collect();
            }
            Program::WriteAllRegisters => {
                let version = |write_set: &WriteSet, register| {
                    write_set
                        .get(KeyRef::new(0, &key_name(register)))
                        .map(gyre_storage::Record::newest_version)
                };
                for register in FIRST_REGISTER..SEQUENCE_KEY {
                    let read_version = version(write_set, register).unwrap_or_default();
                    set_string(write_set, register, &value_with_id(id), env);
                    observed.registers.push((read_version, version(write_set, register).unwrap_or_default()));
                }
            }
            Program::ReadLedger { account } => observed.ledger = read_ledger(write_set, account, env),
            Program::ReadSequence => {
                observed.sequence_value = Some(read_integer(write_set, SEQUENCE_KEY, env));
            }
            Program::IncrementSequenceByScript => {
                let sequence_value =
                    *observed.sequence_value.insert(read_integer(write_set, SEQUENCE_KEY, env) + 1);
                set_string(write_set, SEQUENCE_KEY, sequence_value.to_string().as_bytes(), env);
            }
            Program::Deposit { .. }
            | Program::IncrementSequence
            | Program::PushJob
            | Program::SetRegister { .. } => {}
        }
        observed
    }
}

fn apply_rmw(write_set: &mut WriteSet, key: usize, rmw: &Rmw<'_>, env: &ProgramEnv<'_>) -> RmwReply {
    let (name, &ProgramEnv { now, actor, writer_id, stamp: version_after }) = (key_name(key), env);
    let key = KeyRef::new(0, &name);
    write_set
        .apply_rmw(key, rmw, &WriteSetEnv { now, actor, writer_id: writer_id(key), version_after })
        .expect("the key was read, and has the right type")
}

fn set_string(write_set: &mut WriteSet, key: usize, value: &[u8], env: &ProgramEnv<'_>) {
    let (condition, expiry) = (SetCondition::Always, ExpiryChange::Clear);
    apply_rmw(write_set, key, &Rmw::Set { value, encoding: None, condition, expiry, get: false }, env);
}

/// Runs one command on a collection and returns its reply.
fn run_command(
    write_set: &mut WriteSet,
    key: usize,
    name: &[u8],
    arguments: &[&[u8]],
    env: &ProgramEnv<'_>,
) -> Option<CollectionReply> {
    let mut commands = Vec::new();
    put_command(&mut commands, name, arguments.iter().copied());
    match apply_rmw(write_set, key, &Rmw::Collection { commands: &commands }, env) {
        RmwReply::Replies(replies) => replies.into_iter().next()?.ok(),
        _ => None,
    }
}

/// The transaction ID in each element of an array or set reply. Each element is a string that
/// [`value_with_id`] has created.
fn ids_in_reply(reply: Option<CollectionReply>) -> Vec<u64> {
    let (Some(CollectionReply::Array(members)) | Some(CollectionReply::Set(members))) = reply else {
        return Vec::new();
    };
    let first_id = |member| {
        if let CollectionReply::Bytes(bytes) = member { marker_tags(&bytes).first().copied() } else { None }
    };
    members.into_iter().filter_map(first_id).collect()
}

fn read_integer(write_set: &WriteSet, key: usize, env: &ProgramEnv<'_>) -> i64 {
    let text = write_set
        .get(KeyRef::new(0, &key_name(key)))
        .and_then(|record| record.view(env.now))
        .and_then(ValueView::text);
    text.map_or(0, |text| String::from_utf8_lossy(&text).parse().expect("the key holds a number"))
}

/// Adds `delta` to the balance of `account`: with `GET` and `SET` if the account's number is even, and with
/// `INCRBY` if it is odd.
fn add_to_balance(write_set: &mut WriteSet, account: usize, delta: i64, env: &ProgramEnv<'_>) {
    if account.is_multiple_of(2) {
        let new_balance = read_integer(write_set, account, env) + delta;
        set_string(write_set, account, new_balance.to_string().as_bytes(), env);
    } else {
        apply_rmw(write_set, account, &Rmw::Add { delta }, env);
    }
}

/// Whether the ledger of `account` is a set, as it is for even-numbered accounts. The ledger of an
/// odd-numbered account is a string to which each transfer is appended.
pub(super) fn is_ledger_a_set(account: usize) -> bool {
    account.is_multiple_of(2)
}

fn append_to_ledger(write_set: &mut WriteSet, account: usize, id: u64, env: &ProgramEnv<'_>) {
    let (key, value) = (FIRST_LEDGER + account, value_with_id(id));
    if is_ledger_a_set(account) {
        run_command(write_set, key, b"sadd", &[&value], env);
    } else {
        apply_rmw(write_set, key, &Rmw::Append { value: &value, bytes_max: STRING_BYTES_MAX }, env);
    }
}

fn read_ledger(write_set: &mut WriteSet, account: usize, env: &ProgramEnv<'_>) -> Vec<u64> {
    if is_ledger_a_set(account) {
        return ids_in_reply(run_command(write_set, FIRST_LEDGER + account, b"smembers", &[], env));
    }
    let record = write_set.get(KeyRef::new(0, &key_name(FIRST_LEDGER + account)));
    let text = record.and_then(|record| record.view(env.now)).and_then(ValueView::text);
    text.map_or_else(Vec::new, |text| marker_tags(&text))
}

/// The IDs that occur more than once in `ids`.
pub(super) fn duplicates(ids: impl Iterator<Item = u64>) -> BTreeSet<u64> {
    let mut ids: Vec<u64> = ids.collect();
    ids.sort_unstable();
    ids.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
}
