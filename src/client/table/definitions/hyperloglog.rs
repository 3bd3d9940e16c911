//! HyperLogLog commands, which estimate the number of distinct elements.

use crate::client::batch;
use crate::client::commands::{collections, hyperloglog};
use crate::client::table::{self, Command, EventSpec, Group, Handler, categories, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::Hyperloglog, categories: categories("hyperloglog"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "pfadd",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -2,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        events: Some(EventSpec::new('$', |log| log.updated("pfadd"))),
        since: "2.8.9",
        summary: "Record elements in a HyperLogLog sketch, which estimates the number of distinct elements; concurrent additions on different nodes are merged",
        complexity: "O(M) for M elements given; a change rewrites a sketch of 12 KiB",
        arguments: "key [element...]",
        ..DEFAULTS
    },
    Command {
        name: "pfcount",
        handler: Handler::Task(|cx, args| Box::pin(hyperloglog::pfcount(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        keys: &[keys(1, -1, 1, "RW access")],
        since: "2.8.9",
        summary: "Estimate how many distinct elements were recorded in one or more sketches",
        complexity: "O(K) for K keys; each call reads all 12 KiB of every sketch",
        arguments: "key...",
        ..DEFAULTS
    },
    Command {
        name: "pfmerge",
        handler: Handler::Task(|cx, args| Box::pin(hyperloglog::pfmerge(cx, args))),
        arity: -2,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access insert"), keys(2, -1, 1, "RO access")],
        events: Some(EventSpec::new('$', |log| log.touched("pfadd"))),
        since: "2.8.9",
        summary: "Merge source sketches into the destination sketch, which then estimates the size of their union",
        complexity: "O(K) for K keys; each call reads all 12 KiB of every sketch",
        arguments: "destkey:key [sourcekey:key...]",
        ..DEFAULTS
    },
];
