//! Commands on keys of any type.

use crate::client::commands::object::ObjectSubcommand;
use crate::client::commands::{dump, keys, object, scan, sort, wait};
use crate::client::fast_path;
use crate::client::table::{
    self, CONTAINER, Command, EventSpec, Group, HELP, Handler, Traits, categories, derived_keys, flags,
    key_anywhere_after, keys,
};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { categories: categories("keyspace"), ..table::DEFAULTS };

/// The entry of `RESTORE`. It is a constant because the entry of `RESTORE-ASKING` reuses most of its fields.
const RESTORE: Command = Command {
    name: "restore",
    handler: Handler::Task(|cx, args| Box::pin(dump::restore(cx, args))),
    arity: -4,
    flags: flags("write denyoom"),
    categories: categories("keyspace dangerous"),
    keys: &[keys(1, 0, 1, "OW update")],
    traits: Traits::SIGNALS,
    events: Some(EventSpec::new('g', |log| log.recreated("restore"))),
    since: "2.6.0",
    summary: "Load a payload in Redis's DUMP format into a key",
    complexity: "O(N log N) for a collection of N elements; O(B) for a string of B bytes",
    arguments: "key ttl:integer serialized-value:string [REPLACE] [ABSTTL] [IDLETIME seconds:integer] [FREQ frequency:integer]",
    ..DEFAULTS
};

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "del",
        handler: Handler::Task(|cx, args| Box::pin(keys::del(cx, args))),
        fast_path: Some(fast_path::del),
        arity: -2,
        flags: flags("write"),
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        keys: &[keys(1, -1, 1, "RM delete")],
        events: Some(EventSpec::new('g', |log| log.replaced("del"))),
        since: "1.0.0",
        summary: "Replace keys with tombstones, atomically, and report how many of them existed",
        complexity: "O(1) for one key, whatever it holds; O(K^2) for K keys, which are deleted in one transaction",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "unlink",
        handler: Handler::Task(|cx, args| Box::pin(keys::del(cx, args))),
        fast_path: Some(fast_path::del),
        arity: -2,
        flags: flags("write fast"),
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        keys: &[keys(1, -1, 1, "RM delete")],
        events: Some(EventSpec::new('g', |log| log.replaced("del"))),
        since: "4.0.0",
        summary: "Same as DEL; in Gyre, both commands free the space later, in the background",
        complexity: "O(1) for one key, whatever it holds; O(K^2) for K keys, which are deleted in one transaction",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "exists",
        handler: Handler::Task(|cx, args| Box::pin(keys::count_existing(cx, args))),
        arity: -2,
        flags: flags("readonly fast"),
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        keys: &[keys(1, -1, 1, "RO")],
        since: "1.0.0",
        summary: "Count how many of the named keys are present",
        complexity: "O(K) for K keys",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "type",
        handler: Handler::Task(|cx, args| Box::pin(keys::type_of(cx, args))),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Report the type of a key's value: string, hash, list, set, zset, stream or none",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "touch",
        handler: Handler::Task(|cx, args| Box::pin(keys::count_existing(cx, args))),
        arity: -2,
        flags: flags("readonly fast"),
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        keys: &[keys(1, -1, 1, "RO")],
        since: "3.2.1",
        summary: "Same as EXISTS: count how many of the named keys are present",
        complexity: "O(K) for K keys",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "rename",
        handler: Handler::Task(|cx, args| Box::pin(keys::rename(cx, args))),
        arity: 3,
        flags: flags("write"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "OW update")],
        events: Some(EventSpec::new('g', |log| log.key_moved("rename_from", "rename_to"))),
        since: "1.0.0",
        summary: "Give a key a new name atomically, keeping its expiry and overwriting any key that already has that name",
        complexity: "O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten",
        arguments: "key newkey:key",
        ..DEFAULTS
    },
    Command {
        name: "renamenx",
        handler: Handler::Task(|cx, args| Box::pin(keys::renamenx(cx, args))),
        arity: 3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "OW insert")],
        events: Some(EventSpec::new('g', |log| log.key_moved("rename_from", "rename_to"))),
        since: "1.0.0",
        summary: "Like RENAME, but do nothing if the target name is taken",
        complexity: "O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten",
        arguments: "key newkey:key",
        ..DEFAULTS
    },
    Command {
        name: "copy",
        handler: Handler::Task(|cx, args| Box::pin(keys::copy(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RO access"), keys(2, 0, 1, "OW update")],
        events: Some(
            EventSpec::new('g', |log| log.recreated("copy_to")).with_target_db(keys::copy_target_db),
        ),
        since: "6.2.0",
        summary: "Duplicate a value and its expiry under another name, optionally in another database",
        complexity: "O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten",
        arguments: "source:key destination:key [DB destination-db:integer] [REPLACE]",
        ..DEFAULTS
    },
    Command {
        name: "move",
        handler: Handler::Task(|cx, args| Box::pin(keys::move_to_db(cx, args))),
        arity: 3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        traits: Traits::BARRIER.union(Traits::MULTI_STEP),
        events: Some(
            EventSpec::new('g', |log| log.key_moved("move_from", "move_to"))
                .with_target_db(|args| args.get(2)),
        ),
        since: "1.0.0",
        summary: "Transfer a key and its expiry to a different database, unless that database already has a key with the same name",
        complexity: "O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten",
        arguments: "key db:integer",
        ..DEFAULTS
    },
    Command {
        name: "dump",
        handler: Handler::Task(|cx, args| Box::pin(dump::dump(cx, args))),
        arity: 2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.6.0",
        summary: "Export a value in Redis's binary format, for RESTORE on Gyre or Redis",
        complexity: "O(N) for a collection of N elements; O(B) for a string of B bytes",
        arguments: "key",
        ..DEFAULTS
    },
    RESTORE,
    Command {
        name: "restore-asking",
        flags: flags("write denyoom asking"),
        group: Group::Server,
        since: "3.0.0",
        summary: "Same as RESTORE; Redis Cluster sends this form when it runs MIGRATE",
        ..RESTORE
    },
    Command {
        name: "randomkey",
        handler: Handler::Task(|cx, _| Box::pin(scan::randomkey(cx))),
        arity: 1,
        flags: flags("readonly"),
        tips: &["request_policy:all_shards", "response_policy:special", "nondeterministic_output"],
        since: "1.0.0",
        summary: "Pick a random position on the ring, and return one of the first few keys after it",
        ..DEFAULTS
    },
    Command {
        name: "keys",
        handler: Handler::Task(|cx, args| Box::pin(scan::keys(cx, args))),
        arity: 2,
        flags: flags("readonly"),
        categories: categories("keyspace dangerous"),
        tips: &["request_policy:all_shards", "nondeterministic_output_order"],
        since: "1.0.0",
        summary: "Search the whole cluster for key names that match a glob, and return them all in a single reply",
        complexity: "O(N) for N keys in the database; if the pattern has a hash tag without wildcards, N is the number of keys in that tag's slot",
        arguments: "pattern",
        ..DEFAULTS
    },
    Command {
        name: "scan",
        handler: Handler::Task(|cx, args| Box::pin(scan::scan(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        since: "2.8.0",
        summary: "Page through the key names of the whole cluster with a cursor that is valid on every node",
        complexity: "O(M) per call, for M keys examined",
        arguments: "cursor:integer [MATCH pattern] [COUNT count:integer] [TYPE type:string]",
        ..DEFAULTS
    },
    Command {
        name: "sort",
        handler: Handler::Task(|cx, args| Box::pin(sort::sort(cx, args))),
        arity: -2,
        flags: flags("write denyoom movablekeys"),
        categories: categories("set sortedset list dangerous"),
        keys: &[
            keys(1, 0, 1, "RO access"),
            derived_keys("RO access"),
            key_anywhere_after("STORE", "OW update"),
        ],
        traits: Traits::BARRIER,
        events: Some(EventSpec::new('l', |log| log.replaced("sortstore"))),
        since: "1.0.0",
        summary: "Order a collection's elements numerically, alphabetically or by other keys' values, and optionally store them as a list",
        complexity: "O(N log N) for N elements, plus one read per element for each BY or GET option",
        arguments: "key [BY pattern] [LIMIT offset-count:(offset:integer count:integer)] [GET pattern...] [order:<ASC|DESC>] [ALPHA] [STORE destination:key]",
        ..DEFAULTS
    },
    Command {
        name: "sort_ro",
        handler: Handler::Task(|cx, args| Box::pin(sort::sort(cx, args))),
        arity: -2,
        flags: flags("readonly movablekeys"),
        categories: categories("set sortedset list dangerous"),
        keys: &[keys(1, 0, 1, "RO access"), derived_keys("RO access")],
        traits: Traits::BARRIER,
        since: "7.0.0",
        summary: "Like SORT, but without STORE",
        complexity: "O(N log N) for N elements, plus one read per element for each BY or GET option",
        arguments: "key [BY pattern] [LIMIT offset-count:(offset:integer count:integer)] [GET pattern...] [order:<ASC|DESC>] [ALPHA]",
        ..DEFAULTS
    },
    Command { name: "object", since: "2.2.3", summary: "Show metadata about a key's value", ..CONTAINER },
    Command {
        name: "object|encoding",
        handler: Handler::Task(|cx, args| Box::pin(object::object(cx, args, ObjectSubcommand::Encoding))),
        arity: 3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO")],
        since: "2.2.3",
        summary: "Report the encoding that Redis would choose for this value",
        complexity: "O(N) for a list of N elements; O(1) for other types",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "object|freq",
        handler: Handler::Task(|cx, args| Box::pin(object::object(cx, args, ObjectSubcommand::Frequency))),
        arity: 3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO")],
        since: "4.0.0",
        summary: "Reply with an error if the key exists, because Gyre does not expose access frequencies",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "object|idletime",
        handler: Handler::Task(|cx, args| Box::pin(object::object(cx, args, ObjectSubcommand::IdleTime))),
        arity: 3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO")],
        since: "2.2.3",
        summary: "Show how many seconds ago a key was last written; reads do not reset this time",
        arguments: "key",
        ..DEFAULTS
    },
    Command {
        name: "object|refcount",
        handler: Handler::Task(|cx, args| Box::pin(object::object(cx, args, ObjectSubcommand::RefCount))),
        arity: 3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO")],
        since: "2.2.3",
        summary: "Reply 1 if the key exists, because values are never shared",
        arguments: "key",
        ..DEFAULTS
    },
    Command { name: "object|help", categories: categories("keyspace"), since: "6.2.0", ..HELP },
    Command {
        name: "wait",
        handler: Handler::Task(|cx, args| Box::pin(wait::wait(cx, args))),
        arity: 3,
        categories: categories("connection"),
        tips: &["request_policy:all_shards", "response_policy:agg_min"],
        traits: Traits::LATENCY_EXEMPT,
        since: "3.0.0",
        summary: "Block until this connection's earlier writes have reached the given number of nodes",
        arguments: "numreplicas:integer timeout:integer",
        ..DEFAULTS
    },
    Command {
        name: "waitaof",
        handler: Handler::Task(|cx, args| Box::pin(wait::waitaof(cx, args))),
        arity: 4,
        flags: flags("noscript"),
        categories: categories("connection"),
        tips: &["request_policy:all_shards", "response_policy:agg_min"],
        traits: Traits::LATENCY_EXEMPT,
        since: "7.2.0",
        summary: "Block until this connection's earlier writes are on disk on the given number of nodes",
        arguments: "numlocal:integer numreplicas:integer timeout:integer",
        ..DEFAULTS
    },
];
