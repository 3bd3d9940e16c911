//! HyperLogLogs: about how many different elements there were.

use crate::client::batch;
use crate::client::commands::{elements, hyperloglog};
use crate::client::table::{self, Command, Group, Run, categories, flags, keys};

/// What rows leave out.
const ROW: Command =
    Command { group: Group::Hyperloglog, categories: categories("hyperloglog"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "pfadd",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -2,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        since: "2.8.9",
        summary: "Record elements in a distinct-count sketch; concurrent additions on different nodes merge",
        complexity: "O(M) for M elements given; a change rewrites a sketch of 12 KiB",
        arguments: "key [element...]",
        ..ROW
    },
    Command {
        name: "pfcount",
        run: Run::Task(|cx, args| Box::pin(hyperloglog::pfcount(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        keys: &[keys(1, -1, 1, "RW access")],
        since: "2.8.9",
        summary: "Estimate how many distinct elements were recorded in one or more sketches",
        complexity: "O(K) for K keys; each call reads all 12 KiB of every sketch",
        arguments: "key...",
        ..ROW
    },
    Command {
        name: "pfmerge",
        run: Run::Task(|cx, args| Box::pin(hyperloglog::pfmerge(cx, args))),
        arity: -2,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access insert"), keys(2, -1, 1, "RO access")],
        since: "2.8.9",
        summary: "Fold source sketches into the destination, which then counts their union",
        complexity: "O(K) for K keys; each call reads all 12 KiB of every sketch",
        arguments: "destkey:key [sourcekey:key...]",
        ..ROW
    },
];
