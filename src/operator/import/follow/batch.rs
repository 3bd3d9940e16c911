//! Decides which replicated commands are replayed, and which keys must be copied instead. Performs no I/O.
//!
//! A replayed command has the same effect as on the source only if its keys are in the same state. That is in doubt if
//! a key may have expired in the cluster before the command arrived, or if an earlier command on it has failed. The
//! keys that such a command writes are *dirty*: they are copied from the source after the batch. A copy reflects a later
//! offset of the stream, so the key is then *ahead*, and commands on it are skipped up to that offset.

use std::collections::{BTreeSet, HashMap, HashSet};

use gyre_commands::args::{is_keyword, parse_text};
use gyre_commands::{CommandSpec, Flags};
use gyre_protocol::OwnedArgs;

use crate::operator::import::replay::written_keys;

/// A database and a name.
pub(super) type Key = (u64, Vec<u8>);

/// A replicated command that writes keys.
pub(super) struct Write {
    pub(super) db: u64,
    pub(super) args: OwnedArgs,
    /// The keys on whose state the effect depends.
    read_keys: Vec<Key>,
    pub(super) written_keys: Vec<Key>,
    /// The expiry time that the command sets. A relative time appears to be long past.
    expiry_ms: Option<u64>,
    pub(super) is_replayable: bool,
}

/// A smaller expiry time is relative, as Redis before 7.0 replicates it. It would be late by the replication lag.
const ABSOLUTE_EXPIRY_MS_MIN: u64 = 1_000_000_000_000;

impl Write {
    /// A command that Gyre knows as `spec`.
    pub(super) fn new(db: u64, spec: &CommandSpec, args: OwnedArgs) -> Write {
        let written_keys =
            Vec::from_iter(written_keys(db, args.args()).into_iter().map(|(db, name)| (db, name.to_vec())));
        let is_blind = matches!(spec.name, "del" | "unlink" | "mset")
            || spec.name == "set" && (args.len() == 3 || args.len() == 5 && is_keyword(args.get(3), "PXAT"));
        let named_keys = || spec.keys(args.args()).map(|(index, _)| (db, args.get(index).to_vec()));
        let read_keys = if is_blind {
            Vec::new()
        } else {
            named_keys().chain(written_keys.iter().filter(|key| key.0 != db).cloned()).collect()
        };
        let expiry_ms = spec
            .expiry_argument(args.args())
            .map(|(index, unit_ms)| parse_text::<u64>(args.get(index)).unwrap_or(0).saturating_mul(unit_ms));
        // Scripts and `SORT` may read keys that they do not name. A large payload may have to be written in parts.
        let is_replayable = spec.is_data_command()
            && !spec.runs_script()
            && spec.name != "sort"
            && !(spec.name.starts_with("restore") && args.get(3).len() >= gyre_rdb::LARGE_PAYLOAD_BYTES_MIN)
            && !spec.flags.contains(Flags::BLOCKING)
            && expiry_ms.is_none_or(|at_ms| at_ms >= ABSOLUTE_EXPIRY_MS_MIN);
        Write { db, args, read_keys, written_keys, expiry_ms, is_replayable }
    }

    /// A command that Gyre does not know, and that names the keys `names`.
    pub(super) fn unknown(db: u64, names: Vec<Vec<u8>>) -> Write {
        let written_keys = names.into_iter().map(|name| (db, name)).collect();
        Write {
            db,
            args: OwnedArgs::default(),
            read_keys: Vec::new(),
            written_keys,
            expiry_ms: None,
            is_replayable: false,
        }
    }

    /// Keeps the command from being replayed if any of its keys is not `is_needed`, and drops such written keys.
    pub(super) fn restrict(&mut self, is_needed: impl Fn(&Key) -> bool) {
        self.is_replayable &= self.read_keys.iter().chain(&self.written_keys).all(&is_needed);
        self.written_keys.retain(is_needed);
    }
}

/// The keys whose expiry times in the cluster [`dirty_keys`] needs.
pub(super) fn keys_to_probe(writes: &[Write]) -> BTreeSet<&Key> {
    writes.iter().filter(|write| write.is_replayable).flat_map(|write| &write.read_keys).collect()
}

/// The keys that must be copied after `writes`. `successes` has one item for each replayed command. `expiries` has the
/// replies to `PEXPIRETIME` from before the batch. A key that expires after `end_ms` has outlived the batch.
pub(super) fn dirty_keys(
    writes: &[Write],
    mut successes: impl Iterator<Item = bool>,
    expiries: &HashMap<&Key, i64>,
    end_ms: u64,
) -> BTreeSet<Key> {
    let has_survived = |key: &&Key| {
        expiries
            .get(key)
            .is_some_and(|&at_ms| at_ms == -1 || u64::try_from(at_ms).is_ok_and(|at_ms| at_ms > end_ms))
    };
    let mut in_doubt: HashSet<&Key> =
        keys_to_probe(writes).into_iter().filter(|key| !has_survived(key)).collect();
    let mut dirty = BTreeSet::new();
    for write in writes {
        let has_succeeded = write.is_replayable && successes.next() == Some(true);
        let is_exact = has_succeeded && !write.read_keys.iter().any(|key| in_doubt.contains(key));
        for key in &write.written_keys {
            if !is_exact {
                dirty.insert(key.clone());
            }
            if is_exact && write.expiry_ms.is_none_or(|at_ms| at_ms > end_ms) {
                in_doubt.remove(key);
            } else {
                in_doubt.insert(key);
            }
        }
    }
    dirty
}

#[cfg(test)]
mod tests {
    use gyre_commands::table;

    use super::*;

    const NOW_MS: u64 = 2_000_000_000_000;

    /// Initially, `a` and `b` have no expiry, `soon` expires during the batch, and `ahead` is ahead.
    fn dirty(lines: &str, failed_index: Option<usize>) -> String {
        let writes = Vec::from_iter(lines.split("; ").map(|line| {
            let args: OwnedArgs = line.split(' ').collect();
            let mut write = Write::new(0, table::find_by_args(args.args()).unwrap(), args);
            write.restrict(|key| key.1 != b"ahead");
            write
        }));
        let expiry = |key: &Key| match &key.1[..] {
            b"a" | b"b" => -1,
            b"soon" => NOW_MS.cast_signed(),
            _ => -2,
        };
        let expiries = keys_to_probe(&writes).into_iter().map(|key| (key, expiry(key))).collect();
        let keys = dirty_keys(&writes, (0..).map(|index| Some(index) != failed_index), &expiries, NOW_MS);
        Vec::from_iter(keys.iter().map(|key| key.1.escape_ascii().to_string())).join(" ")
    }

    #[test]
    fn only_keys_whose_replay_may_differ_are_copied() {
        for (lines, expected) in [
            ("RPUSH a 1; RPOPLPUSH a b; SET new 1; INCR new; DEL soon; INCR soon", ""),
            ("HSET soon f v; PERSIST soon", "soon"),
            ("HSET expired f v", "expired"),
            ("SUNIONSTORE a soon; SUNIONSTORE b a", "a b"),
            ("PEXPIREAT a 2000000000000; INCR a; PEXPIREAT b 2000000000001; INCR b", "a"),
            ("EXPIRE a 100", "a"),
            ("INCR ahead; RPOPLPUSH ahead a", "a"),
        ] {
            assert_eq!(dirty(lines, None), expected, "{lines}");
        }
    }

    #[test]
    fn a_failed_command_dirties_the_keys_that_depend_on_it() {
        assert_eq!(dirty("INCR a; COPY a b REPLACE; SET c 1", Some(0)), "a b");
    }
}
