//! Commands that treat strings as bitmaps or bit fields.

use crate::client::commands::{bitfield, bits};
use crate::client::table::{self, Command, EventSpec, Group, Handler, categories, flags, keys};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::Bitmap, categories: categories("bitmap"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "setbit",
        handler: Handler::Task(|cx, args| Box::pin(bits::setbit(cx, args))),
        arity: 4,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access update")],
        events: Some(EventSpec::new('$', |log| log.updated("setbit"))),
        since: "2.2.0",
        summary: "Write one bit, padding the string with zeros as needed, and reply with the old bit",
        complexity: "O(B) for a string of B bytes; a string longer than 64 KiB is split into 4 KiB chunks on its first update, after which an update rewrites only the affected chunks",
        arguments: "key offset:integer value:integer",
        ..DEFAULTS
    },
    Command {
        name: "getbit",
        handler: Handler::Task(|cx, args| Box::pin(bits::getbit(cx, args))),
        arity: 3,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.2.0",
        summary: "Read one bit; offsets beyond the end of the string read as 0",
        arguments: "key offset:integer",
        ..DEFAULTS
    },
    Command {
        name: "bitcount",
        handler: Handler::Task(|cx, args| Box::pin(bits::bitcount(cx, args))),
        arity: -2,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.6.0",
        summary: "Report how many bits are 1 in a string or in a range of it",
        complexity: "O(B) for B bytes in the range",
        arguments: "key [range:(start:integer end:integer [unit:<BYTE|BIT>])]",
        ..DEFAULTS
    },
    Command {
        name: "bitpos",
        handler: Handler::Task(|cx, args| Box::pin(bits::bitpos(cx, args))),
        arity: -3,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "2.8.7",
        summary: "Locate the lowest offset at which a string has the given bit value, 0 or 1",
        complexity: "O(B) for B bytes in the range",
        arguments: "key bit:integer [range:(start:integer [end-unit-block:(end:integer [unit:<BYTE|BIT>])])]",
        ..DEFAULTS
    },
    Command {
        name: "bitop",
        handler: Handler::Task(|cx, args| Box::pin(bits::bitop(cx, args))),
        arity: -4,
        flags: flags("write denyoom"),
        keys: &[keys(2, 0, 1, "OW update"), keys(3, -1, 1, "RO access")],
        events: Some(EventSpec::new('$', |log| log.replaced("set"))),
        since: "2.6.0",
        summary: "Compute AND, OR, XOR or NOT of strings, and write the result to the destination key",
        complexity: "O(K * B) for K source keys, the longest of which has B bytes",
        arguments: "operation:<AND|OR|XOR|NOT> destkey:key key...",
        ..DEFAULTS
    },
    Command {
        name: "bitfield",
        handler: Handler::Task(|cx, args| Box::pin(bitfield::bitfield(cx, args))),
        arity: -2,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW access update variable_flags")],
        events: Some(EventSpec::new('$', |log| log.updated("setbit"))),
        since: "3.2.0",
        summary: "Read, write or increment integers of up to 64 bits that are packed into a string",
        complexity: "O(M) for M operations; if any of them writes, add the cost of a SETBIT",
        arguments: "key [operation:<GET get-block:(encoding offset:integer)|write:([OVERFLOW overflow-block:<WRAP|SAT|FAIL>] write-operation:<SET set-block:(encoding offset:integer value:integer)|INCRBY incrby-block:(encoding offset:integer increment:integer)>)>...]",
        ..DEFAULTS
    },
    Command {
        name: "bitfield_ro",
        handler: Handler::Task(|cx, args| Box::pin(bitfield::bitfield_ro(cx, args))),
        arity: -2,
        flags: flags("readonly fast"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "6.0.0",
        summary: "Read integers of up to 64 bits that are packed into a string",
        complexity: "O(M) for M operations",
        arguments: "key [GET get-block:(encoding offset:integer)]...",
        ..DEFAULTS
    },
];
