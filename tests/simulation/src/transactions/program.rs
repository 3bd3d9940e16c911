//! The transactions and single-key commands of the transaction workload.
//!
//! Keys are identified by an index. In index order, they are: the account balances, the accounts' ledgers,
//! the job lists, the registers, and the sequence counter.

use std::collections::BTreeSet;

use gyre_commands::{CommandSpec, table};
use gyre_executor::Transaction;
use gyre_protocol::{OwnedArgs, Reply, parse_i64};
use gyre_storage::{Hlc, Version};

use crate::checkers::journal::{marker, marker_tags};
use crate::random::Random;

/// The number of accounts. Each has a ledger that lists the IDs of its transfers.
pub(super) const ACCOUNT_COUNT: usize = 4;
/// The accounts whose ledgers are strings.
pub(super) const STRING_LEDGER_ACCOUNTS: [usize; 2] = [1, 3];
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

/// The work that a client sends to a node: a transaction, or a single-key command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// Transfers money from one account to another, and adds the transfer's ID to the ledgers of both.
    Transfer { from: usize, to: usize, amount: i64 },
    /// Reads the balances and ledgers of all accounts.
    ReadAccounts,
    /// Reads the ledgers of the [`STRING_LEDGER_ACCOUNTS`] with `MGET`.
    ReadStringLedgers,
    /// Moves a job from one list to the next.
    MoveJob { from: usize },
    /// Reads all lists.
    ReadLists,
    /// Writes all registers.
    WriteAllRegisters,
    /// Reads an account's ledger, outside a transaction.
    ReadLedger { account: usize },
    /// `INCRBY` of an account's balance. In a pipeline of transactions, it runs in `MULTI`.
    Deposit { account: usize, amount: i64 },
    /// `INCR` of the sequence, outside a transaction.
    IncrementSequence,
    /// Increments the sequence with `GET` and `SET` in a script.
    IncrementSequenceByScript,
    /// `INCR` of the sequence in `MULTI`.
    IncrementSequenceInMulti,
    /// `GET` of the sequence, outside a transaction.
    ReadSequence,
    /// `RPUSH` of a new job, outside a transaction.
    PushJob,
    /// `SET` of a register, outside a transaction.
    SetRegister { register: usize },
}

/// What a [`Program`] has read and written. Each program fills in only the fields that apply to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Observations {
    /// Each account's balance and the transfers in its ledger.
    pub(super) accounts: Vec<(i64, Vec<u64>)>,
    /// The ledgers that were read without their balances: the account, and the transfers in its ledger.
    pub(super) ledgers: Vec<(usize, Vec<u64>)>,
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
pub(super) fn key_name(key: usize) -> String {
    match key {
        0..FIRST_LEDGER => format!("account:{key}"),
        FIRST_LEDGER..FIRST_LIST => format!("ledger:{}", key - FIRST_LEDGER),
        FIRST_LIST..FIRST_REGISTER => format!("jobs:{}", key - FIRST_LIST),
        SEQUENCE_KEY => "sequence".into(),
        _ => format!("mark:{}", key - FIRST_REGISTER),
    }
}

/// Splits `line` at spaces, and looks up its command.
pub(super) fn parse_command(line: &str) -> (&'static CommandSpec, OwnedArgs) {
    let args: OwnedArgs = line.split(' ').collect();
    let Ok(command) = table::resolve(args.args()) else { unreachable!("invalid command: {line}") };
    (command, args)
}

impl Program {
    /// Chooses a random program. `job_count` is the number of jobs that clients have tried to push so far.
    pub(super) fn pick(random: &mut Random, job_count: usize) -> Program {
        let amount = 1 + random.below(100) as i64;
        let account = random.index(ACCOUNT_COUNT);
        // The width of each range is the program's relative frequency.
        match random.below(184) {
            176.. => Program::ReadStringLedgers,
            170.. => Program::IncrementSequenceInMulti,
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

    /// Chooses a pipeline of distinct transactions. In some pipelines each transaction has one key, so that
    /// the executor may run them concurrently on several primaries.
    pub(super) fn pick_pipeline(random: &mut Random) -> Vec<Program> {
        let (length, allows_any) = (random.within(2..6) as usize, random.chance(700));
        let mut programs = Vec::new();
        while programs.len() < length {
            let program = Program::pick(random, JOBS_MAX);
            let is_independent =
                matches!(program, Program::Deposit { .. } | Program::IncrementSequenceInMulti);
            if (is_independent || allows_any && program.is_transaction()) && !programs.contains(&program) {
                programs.push(program);
            }
        }
        programs
    }

    /// Whether the program is a transaction, and not a single command.
    pub(super) fn is_transaction(self) -> bool {
        matches!(self, Program::IncrementSequenceByScript | Program::IncrementSequenceInMulti)
            || self.keys().len() > 1
    }

    /// The keys that the program reads or writes.
    pub(super) fn keys(self) -> Vec<usize> {
        match self {
            Program::Transfer { from, to, .. } => vec![from, to, FIRST_LEDGER + from, FIRST_LEDGER + to],
            Program::ReadAccounts => (0..FIRST_LIST).collect(),
            Program::MoveJob { from } => vec![FIRST_LIST + from, FIRST_LIST + from + 1],
            Program::ReadLists => (FIRST_LIST..FIRST_REGISTER).collect(),
            Program::WriteAllRegisters => (FIRST_REGISTER..SEQUENCE_KEY).collect(),
            Program::IncrementSequence
            | Program::IncrementSequenceByScript
            | Program::IncrementSequenceInMulti
            | Program::ReadSequence => {
                vec![SEQUENCE_KEY]
            }
            Program::Deposit { account, .. } => vec![account],
            Program::ReadLedger { account } => vec![FIRST_LEDGER + account],
            Program::ReadStringLedgers => STRING_LEDGER_ACCOUNTS.map(|account| FIRST_LEDGER + account).into(),
            Program::PushJob => vec![FIRST_LIST],
            Program::SetRegister { register } => vec![FIRST_REGISTER + register],
        }
    }

    /// The program's commands. The values that they write contain `id`, so that a read reveals their writer.
    pub(super) fn commands(self, id: u64) -> Vec<String> {
        let (keys, value) = (Vec::from_iter(self.keys().into_iter().map(key_name)), marker(id));
        let key = &keys[0];
        match self {
            Program::Transfer { from, to, amount } => {
                [book(from, -amount, &value), book(to, amount, &value)].concat()
            }
            Program::ReadAccounts
            | Program::ReadLists
            | Program::ReadLedger { .. }
            | Program::ReadSequence => self.keys().into_iter().map(read_command).collect(),
            Program::ReadStringLedgers => vec![format!("MGET {key} {}", keys[1])],
            Program::MoveJob { .. } => vec![format!("LMOVE {key} {} LEFT RIGHT", keys[1])],
            Program::WriteAllRegisters => {
                keys.iter().map(|key| format!("EVAL overwrite 1 {key} {value}")).collect()
            }
            Program::Deposit { amount, .. } => vec![format!("INCRBY {key} {amount}")],
            Program::IncrementSequence | Program::IncrementSequenceInMulti => vec![format!("INCR {key}")],
            Program::IncrementSequenceByScript if id.is_multiple_of(2) => vec![format!("EVAL add 1 {key} 1")],
            Program::IncrementSequenceByScript => vec![format!("EVAL add-in-steps 1 {key} 1")],
            Program::PushJob => vec![format!("RPUSH {key} {value}")],
            Program::SetRegister { .. } => vec![format!("SET {key} {value}")],
        }
    }

    /// The program's [commands](Program::commands) as a transaction. If the plan has bulk writes, some transfers also
    /// overwrite their ledgers with a copy, before or after they add to them.
    pub(super) fn transaction(self, id: u64, plan: &crate::plan::RunPlan) -> Transaction {
        let mut lines = self.commands(id);
        if let (Program::Transfer { from, to, .. }, true, variant @ 0..2) =
            (self, plan.has_bulk_writes(), id % 8)
        {
            for account in [from, to].into_iter().filter(|account| is_ledger_a_set(*account)) {
                let ledger = key_name(FIRST_LEDGER + account);
                lines.insert(
                    if variant == 0 { 1 } else { lines.len() },
                    format!("SUNIONSTORE {ledger} {ledger}"),
                );
            }
        }
        if plan.has_documents()
            && matches!(self, Program::Transfer { from: 0, .. } | Program::Transfer { to: 0, .. })
        {
            lines.extend([
                "JSON.SET document $ [] NX".into(),
                format!("JSON.ARRAPPEND document $ {id}"),
                format!("BF.INSERT filter ERROR 1e-9 ITEMS {id}"),
            ]);
        }
        let mut transaction = Transaction::default();
        for (command, args) in lines.iter().map(|line| parse_command(line)) {
            transaction.push(command, args);
        }
        transaction.is_exec = !matches!(
            self,
            Program::ReadStringLedgers | Program::MoveJob { .. } | Program::IncrementSequenceByScript
        );
        transaction
    }

    /// What the client learns from the program's `reply`, which must not be an error.
    pub(super) fn observe(self, reply: &Reply) -> Observations {
        let items = match reply {
            // The reply of a forwarded transaction is still RESP-encoded.
            Reply::Raw(bytes) => return self.observe(&decode_reply(&mut bytes.as_slice())),
            Reply::Array(items) => items.as_slice(),
            single => std::slice::from_ref(single),
        };
        let mut observed = Observations::default();
        match self {
            Program::ReadAccounts => {
                let read = |account| (integer_in(&items[account]), ids_in(&items[FIRST_LEDGER + account]));
                observed.accounts = (0..ACCOUNT_COUNT).map(read).collect();
            }
            Program::ReadStringLedgers => {
                observed.ledgers = STRING_LEDGER_ACCOUNTS.into_iter().zip(items.iter().map(ids_in)).collect();
            }
            Program::ReadLedger { account } => observed.ledgers = vec![(account, ids_in(reply))],
            Program::MoveJob { .. } => observed.moved_job = ids_in(reply).pop(),
            Program::ReadLists => observed.lists = items.iter().map(ids_in).collect(),
            Program::WriteAllRegisters => observed.registers = items.iter().map(versions_in).collect(),
            Program::ReadSequence
            | Program::IncrementSequence
            | Program::IncrementSequenceByScript
            | Program::IncrementSequenceInMulti => observed.sequence_value = Some(integer_in(&items[0])),
            Program::Transfer { .. }
            | Program::Deposit { .. }
            | Program::PushJob
            | Program::SetRegister { .. } => {}
        }
        observed
    }
}

/// The commands that add `delta` to the balance of `account` and `value` to its ledger. Half of the balances
/// are updated with `GET` and `SET` in a script, and the others with `INCRBY`.
fn book(account: usize, delta: i64, value: &str) -> [String; 2] {
    let (add, append) = if is_ledger_a_set(account) { ("EVAL add 1", "SADD") } else { ("INCRBY", "APPEND") };
    let (balance, ledger) = (key_name(account), key_name(FIRST_LEDGER + account));
    [format!("{add} {balance} {delta}"), format!("{append} {ledger} {value}")]
}

fn read_command(key: usize) -> String {
    let name = key_name(key);
    match key {
        FIRST_LEDGER..FIRST_LIST if is_ledger_a_set(key - FIRST_LEDGER) => format!("SMEMBERS {name}"),
        FIRST_LIST..FIRST_REGISTER => format!("LRANGE {name} 0 -1"),
        _ => format!("GET {name}"),
    }
}

/// Removes one RESP2 reply from the start of `bytes`. No value of this workload contains a line break.
pub(super) fn decode_reply(bytes: &mut &[u8]) -> Reply {
    let mut next_line = || {
        let (line, rest) = bytes.split_at(bytes.iter().position(|&byte| byte == b'\r').expect("a line ends"));
        *bytes = &rest[2..];
        line
    };
    let header = next_line();
    match (header[0], parse_i64(&header[1..])) {
        (b':', Some(number)) => Reply::Integer(number),
        (b'+', _) => Reply::Ok,
        (b'$', Some(-1)) => Reply::Null,
        (b'$', _) => Reply::Bulk(next_line().to_vec()),
        (b'*', Some(count)) => Reply::Array((0..count).map(|_| decode_reply(bytes)).collect()),
        _ => unreachable!("unexpected reply: {}", header.escape_ascii()),
    }
}

/// The transaction IDs in the strings of `reply`.
fn ids_in(reply: &Reply) -> Vec<u64> {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items.iter().flat_map(ids_in).collect(),
        Reply::Bulk(bytes) => marker_tags(bytes),
        Reply::Null => Vec::new(),
        other => unreachable!("expected strings: {other:?}"),
    }
}

/// The number in `reply`, or 0 if the key does not exist.
pub(super) fn integer_in(reply: &Reply) -> i64 {
    match reply {
        Reply::Integer(number) => *number,
        Reply::Bulk(text) => parse_i64(text).expect("the key holds a number"),
        Reply::Null => 0,
        other => unreachable!("expected a number: {other:?}"),
    }
}

/// The versions that the `overwrite` script has read and written.
fn versions_in(reply: &Reply) -> (Version, Version) {
    let Reply::Array(items) = reply else { unreachable!("expected versions: {reply:?}") };
    let number = |index: usize| integer_in(&items[index]).cast_unsigned();
    [0, 2].map(|index| Version { hlc: Hlc(number(index)), node: number(index + 1) }).into()
}

/// Whether the ledger of `account` is a set, as it is for even-numbered accounts. The ledger of an
/// odd-numbered account is a string to which each transfer is appended.
pub(super) fn is_ledger_a_set(account: usize) -> bool {
    account.is_multiple_of(2)
}

/// The IDs that occur more than once in `ids`.
pub(super) fn duplicates(ids: impl Iterator<Item = u64>) -> BTreeSet<u64> {
    let mut ids: Vec<u64> = ids.collect();
    ids.sort_unstable();
    ids.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
}
