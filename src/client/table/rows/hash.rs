//! Hashes.

use crate::client::batch;
use crate::client::commands::elements;
use crate::client::lookup;
use crate::client::table::{self, Command, Deprecation, Group, Run, categories, flags, keys};

/// What rows leave out.
const ROW: Command = Command { group: Group::Hash, categories: categories("hash"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "hset",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -4,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "2.0.0",
        summary: "Set the string value of a hash field",
        complexity: "O(1) for each field/value pair added, so O(N) to add N field/value pairs when the command is called with multiple field/value pairs.",
        arguments: "key field-value:(field value)...",
        ..ROW
    },
    Command {
        name: "hsetnx",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: 4,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        since: "2.0.0",
        summary: "Set the value of a hash field, only if the field does not exist",
        arguments: "key field value",
        ..ROW
    },
    Command {
        name: "hmset",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -4,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "2.0.0",
        summary: "Set multiple hash fields to multiple values",
        complexity: "O(N) where N is the number of fields being set.",
        deprecated: Some(Deprecation {
            since: "4.0.0",
            replaced_by: "`HSET` with multiple field-value pairs",
        }),
        arguments: "key field-value:(field value)...",
        ..ROW
    },
    Command {
        name: "hget",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.0.0",
        summary: "Get the value of a hash field",
        arguments: "key field",
        ..ROW
    },
    Command {
        name: "hmget",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.0.0",
        summary: "Get the values of all the given hash fields",
        complexity: "O(N) where N is the number of fields being requested.",
        arguments: "key field...",
        ..ROW
    },
    Command {
        name: "hdel",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW delete")],
        since: "2.0.0",
        summary: "Delete one or more hash fields",
        complexity: "O(N) where N is the number of fields to be removed.",
        arguments: "key field...",
        ..ROW
    },
    Command {
        name: "hexists",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "2.0.0",
        summary: "Determine if a hash field exists",
        arguments: "key field",
        ..ROW
    },
    Command {
        name: "hlen",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "2.0.0",
        summary: "Get the number of fields in a hash",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "hstrlen",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "3.2.0",
        summary: "Get the length of the value of a hash field",
        arguments: "key field",
        ..ROW
    },
    Command {
        name: "hkeys",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.0.0",
        summary: "Get all the fields in a hash",
        complexity: "O(N) where N is the size of the hash.",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "hvals",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.0.0",
        summary: "Get all the values in a hash",
        complexity: "O(N) where N is the size of the hash.",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "hgetall",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.0.0",
        summary: "Get all the fields and values in a hash",
        complexity: "O(N) where N is the size of the hash.",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "hincrby",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: 4,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "2.0.0",
        summary: "Increment the integer value of a hash field by the given number",
        arguments: "key field increment:integer",
        ..ROW
    },
    Command {
        name: "hincrbyfloat",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: 4,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW access update")],
        since: "2.6.0",
        summary: "Increment the float value of a hash field by the given amount",
        arguments: "key field increment:double",
        ..ROW
    },
    Command {
        name: "hrandfield",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "6.2.0",
        summary: "Get one or multiple random fields from a hash",
        complexity: "O(N) where N is the number of fields returned",
        arguments: "key [options:(count:integer [WITHVALUES])]",
        ..ROW
    },
    Command {
        name: "hscan",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.8.0",
        summary: "Incrementally iterate hash fields and associated values",
        complexity: "O(1) for every call. O(N) for a complete iteration, including enough command calls for the cursor to return back to 0. N is the number of elements inside the collection..",
        arguments: "key cursor:integer [MATCH pattern] [COUNT count:integer]",
        ..ROW
    },
];
