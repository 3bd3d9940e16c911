//! What Redis does not have.

use crate::client::commands::{gyre, replicas, siblings};
use crate::client::seeing;
use crate::client::table::{self, CONTAINER, Command, Group, HELP, Run, categories, flags, keys};

/// What rows leave out.
const ROW: Command = Command { group: Group::Gyre, ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "gyre",
        group: Group::Gyre,
        since: "1.0.0",
        summary: "A container for commands about the Gyre cluster.",
        ..CONTAINER
    },
    Command {
        name: "gyre|status",
        run: Run::AtOnce(|cx, _| Ok(gyre::status::status(cx.node))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "Returns the nodes of the cluster, their state, addresses and share of the ring.",
        complexity: "O(N) where N is the number of nodes",
        ..ROW
    },
    Command {
        name: "gyre|ring",
        run: Run::AtOnce(|cx, args| gyre::ring(cx.node, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "Returns the tokens of the ring with their nodes, or the replicas of one key.",
        complexity: "O(N) where N is the number of tokens",
        arguments: "[KEY key:string]",
        ..ROW
    },
    Command {
        name: "gyre|replicas",
        run: Run::Task(|cx, args| Box::pin(replicas::replicas(cx, args))),
        arity: 3,
        flags: flags("readonly admin noscript"),
        categories: categories("keyspace"),
        tips: &["nondeterministic_output"],
        keys: &[keys(2, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Returns what each replica holds of a key: state, version, digest, length, expiry.",
        complexity: "O(N) where N is the number of replicas",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "gyre|hints",
        run: Run::AtOnce(|cx, _| Ok(gyre::status::hints(cx.node))),
        arity: 2,
        flags: flags("admin noscript loading stale"),
        since: "0.2.0",
        summary: "Returns what this node keeps for nodes that missed it, and how fast it hands it over.",
        complexity: "O(N) where N is the number of nodes",
        ..ROW
    },
    Command {
        name: "gyre|hotkeys",
        run: Run::Task(|cx, args| Box::pin(gyre::hot::hotkeys(cx, args))),
        arity: -2,
        flags: flags("admin noscript"),
        tips: &["nondeterministic_output"],
        since: "0.2.0",
        summary: "Returns the keys that clients of this node ask for most, and how often.",
        complexity: "O(N) where N is the number of keys that are returned",
        arguments: "[count:integer]",
        ..ROW
    },
    Command {
        name: "gyre|overview",
        run: Run::Task(|cx, _| Box::pin(seeing::overview::overview(cx))),
        arity: 2,
        flags: flags("admin noscript no_multi"),
        tips: &["nondeterministic_output"],
        waits: true,
        since: "0.2.0",
        summary: "Returns state, load, commands, hot keys and slow commands of all nodes, as JSON.",
        complexity: "O(N) where N is the number of nodes",
        ..ROW
    },
    Command {
        name: "gyre|all",
        run: Run::Task(|cx, args| Box::pin(seeing::all(cx, args))),
        arity: -4,
        flags: flags("admin noscript no_multi"),
        tips: &["nondeterministic_output"],
        waits: true,
        since: "0.2.0",
        summary: "Returns what each node answers to SLOWLOG, LATENCY, CLIENT LIST or ACL LOG.",
        complexity: "O(N) where N is the number of nodes",
        arguments: "command subcommand [arg...]",
        ..ROW
    },
    Command {
        name: "gyre|repair",
        run: Run::AtOnce(|cx, args| gyre::repair(cx.node, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        since: "1.0.0",
        summary: "Has replicas compared and made equal, or returns how that stands.",
        complexity: "O(N) where N is the number of nodes; the comparison itself goes on behind the answer",
        arguments: "[action:<STATUS|ALL|SLOT slot:integer>]",
        ..ROW
    },
    Command {
        name: "gyre|topology",
        run: Run::AtOnce(|cx, args| gyre::topology(cx.node, args)),
        arity: -2,
        flags: flags("admin noscript loading stale"),
        since: "0.2.0",
        summary: "Returns how the ring changes, or has nodes leave it or own another part of it.",
        complexity: "O(N) where N is the number of nodes; the change itself goes on behind the answer",
        arguments: "[action:<CANCEL|leave:(LEAVE [node:string] [DEAD])|FACTOR replicas:integer|set:(SET node:string [VNODES vnodes:integer] [RACK rack:string])|RECOVER node:string...>]",
        ..ROW
    },
    Command {
        name: "gyre|backup",
        run: Run::Task(|cx, args| Box::pin(gyre::backup::backup(cx, args))),
        arity: -2,
        flags: flags("admin noscript no_multi"),
        since: "0.2.0",
        summary: "Makes a checkpoint of this node for as long as the connection lasts, or returns a piece of it.",
        complexity: "O(N) where N is the number of files",
        arguments: "[piece:(file:string offset:integer)]",
        ..ROW
    },
    Command {
        name: "gyre|restore",
        run: Run::Task(|cx, args| Box::pin(gyre::backup::restore(cx, args))),
        arity: 5,
        flags: flags("write admin noscript no_multi"),
        keys: &[keys(2, 0, 1, "RW update")],
        since: "0.2.0",
        summary: "Gives all replicas of a key rows from a backup, under the versions that they had.",
        complexity: "O(N) where N is the number of rows",
        arguments: "key database:integer rows:string",
        ..ROW
    },
    Command {
        name: "gyre|forgotten",
        run: Run::AtOnce(|cx, _| Ok(gyre::backup::forgotten(cx.node))),
        arity: 2,
        flags: flags("admin noscript"),
        since: "0.2.0",
        summary: "Returns the time up to which this node may have forgotten deletions.",
        complexity: "O(N) where N is the number of slots",
        ..ROW
    },
    Command { name: "gyre|help", group: Group::Gyre, since: "1.0.0", ..HELP },
    Command {
        name: "vc.get",
        run: Run::Task(|cx, args| Box::pin(siblings::get(cx, args))),
        arity: 2,
        flags: flags("readonly fast"),
        categories: categories("string"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Returns the context of a key and every value that no write with a context has replaced.",
        complexity: "O(N) where N is the number of values",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "vc.set",
        run: Run::Task(|cx, args| Box::pin(siblings::set(cx, args))),
        arity: -4,
        // A write with a context needs a dot from the key's primary, which a transaction's write set cannot issue.
        flags: flags("write denyoom noscript no_multi"),
        categories: categories("string"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "1.0.0",
        summary: "Sets a value in place of those that the context has seen, beside all others.",
        complexity: "O(N) where N is the number of values",
        arguments: "key context value [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time>]",
        ..ROW
    },
    Command {
        name: "vc.del",
        run: Run::Task(|cx, args| Box::pin(siblings::delete(cx, args))),
        arity: 3,
        flags: flags("write noscript no_multi"),
        categories: categories("string"),
        keys: &[keys(1, 0, 1, "RW delete")],
        since: "1.0.0",
        summary: "Deletes the values that the context has seen.",
        complexity: "O(N) where N is the number of values",
        arguments: "key context",
        ..ROW
    },
];
