//! Sets.

use crate::client::batch;
use crate::client::commands::elements;
use crate::client::lookup;
use crate::client::table::{self, Command, Group, Run, categories, counted_keys, flags, keys};

/// What rows leave out.
const ROW: Command = Command { group: Group::Set, categories: categories("set"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "sadd",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -3,
        flags: flags("write denyoom fast"),
        keys: &[keys(1, 0, 1, "RW insert")],
        since: "1.0.0",
        summary: "Add one or more members to a set",
        complexity: "O(1) for each element added, so O(N) to add N elements when the command is called with multiple arguments.",
        arguments: "key member...",
        ..ROW
    },
    Command {
        name: "srem",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -3,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW delete")],
        since: "1.0.0",
        summary: "Remove one or more members from a set",
        complexity: "O(N) where N is the number of members to be removed.",
        arguments: "key member...",
        ..ROW
    },
    Command {
        name: "sismember",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Determine if a given value is a member of a set",
        arguments: "key member",
        ..ROW
    },
    Command {
        name: "smismember",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "6.2.0",
        summary: "Returns the membership associated with the given elements for a set",
        complexity: "O(N) where N is the number of elements being checked for membership",
        arguments: "key member...",
        ..ROW
    },
    Command {
        name: "scard",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO")],
        since: "1.0.0",
        summary: "Get the number of members in a set",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "smembers",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: 2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Get all the members in a set",
        complexity: "O(N) where N is the set cardinality.",
        arguments: "key",
        ..ROW
    },
    Command {
        name: "spop",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -2,
        flags: flags("write fast"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RW access delete")],
        since: "1.0.0",
        summary: "Remove and return one or multiple random members from a set",
        complexity: "Without the count argument O(1), otherwise O(N) where N is the value of the passed count.",
        arguments: "key [count:integer]",
        ..ROW
    },
    Command {
        name: "srandmember",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "1.0.0",
        summary: "Get one or multiple random members from a set",
        complexity: "Without the count argument O(1), otherwise O(N) where N is the absolute value of the passed count.",
        arguments: "key [count:integer]",
        ..ROW
    },
    Command {
        name: "smove",
        run: Run::Task(|cx, args| Box::pin(elements::smove(cx, args))),
        arity: 4,
        flags: flags("write fast"),
        keys: &[keys(1, 0, 1, "RW access delete"), keys(2, 0, 1, "RW insert")],
        since: "1.0.0",
        summary: "Move a member from one set to another",
        arguments: "source:key destination:key member",
        ..ROW
    },
    Command {
        name: "sscan",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -3,
        flags: flags("readonly"),
        tips: &["nondeterministic_output"],
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.8.0",
        summary: "Incrementally iterate Set elements",
        complexity: "O(1) for every call. O(N) for a complete iteration, including enough command calls for the cursor to return back to 0. N is the number of elements inside the collection..",
        arguments: "key cursor:integer [MATCH pattern] [COUNT count:integer]",
        ..ROW
    },
    Command {
        name: "sinter",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Intersect multiple sets",
        complexity: "O(N*M) worst case where N is the cardinality of the smallest set and M is the number of sets.",
        arguments: "key...",
        ..ROW
    },
    Command {
        name: "sinterstore",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW update"), keys(2, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Intersect multiple sets and store the resulting set in a key",
        complexity: "O(N*M) worst case where N is the cardinality of the smallest set and M is the number of sets.",
        arguments: "destination:key key...",
        ..ROW
    },
    Command {
        name: "sintercard",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -3,
        flags: flags("readonly movablekeys"),
        keys: &[counted_keys(1, "RO access")],
        since: "7.0.0",
        summary: "Intersect multiple sets and return the cardinality of the result",
        complexity: "O(N*M) worst case where N is the cardinality of the smallest set and M is the number of sets.",
        arguments: "numkeys:integer key... [LIMIT limit:integer]",
        ..ROW
    },
    Command {
        name: "sunion",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Add multiple sets",
        complexity: "O(N) where N is the total number of elements in all given sets.",
        arguments: "key...",
        ..ROW
    },
    Command {
        name: "sunionstore",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update"), keys(2, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Add multiple sets and store the resulting set in a key",
        complexity: "O(N) where N is the total number of elements in all given sets.",
        arguments: "destination:key key...",
        ..ROW
    },
    Command {
        name: "sdiff",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        tips: &["nondeterministic_output_order"],
        keys: &[keys(1, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Subtract multiple sets",
        complexity: "O(N) where N is the total number of elements in all given sets.",
        arguments: "key...",
        ..ROW
    },
    Command {
        name: "sdiffstore",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -3,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update"), keys(2, -1, 1, "RO access")],
        since: "1.0.0",
        summary: "Subtract multiple sets and store the resulting set in a key",
        complexity: "O(N) where N is the total number of elements in all given sets.",
        arguments: "destination:key key...",
        ..ROW
    },
];
