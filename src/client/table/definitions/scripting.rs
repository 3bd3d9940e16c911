//! Commands that run and manage Lua scripts and functions.

use crate::client::commands::{functions, scripting};
use crate::client::table::{
    self, CONTAINER, Command, Group, HELP, Handler, Traits, categories, counted_keys, flags,
};

/// Default values for the entries in this file.
const DEFAULTS: Command =
    Command { group: Group::Scripting, categories: categories("scripting"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "eval",
        handler: Handler::Task(|cx, args| Box::pin(scripting::eval(cx, args))),
        arity: -3,
        flags: flags("noscript stale skip_monitor no_mandatory_keys movablekeys"),
        keys: &[counted_keys(2, "RW access update")],
        traits: Traits::BARRIER,
        since: "2.6.0",
        summary: "Run Lua source code as one transaction, which may access keys in any slots",
        complexity: "The cost of the script and its commands, plus O(K^2) for K keys; conflicts cause retries",
        arguments: "script numkeys [key...] [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "evalsha",
        handler: Handler::Task(|cx, args| Box::pin(scripting::eval(cx, args))),
        arity: -3,
        flags: flags("noscript stale skip_monitor no_mandatory_keys movablekeys"),
        keys: &[counted_keys(2, "RW access update")],
        traits: Traits::BARRIER,
        since: "2.6.0",
        summary: "Like EVAL, but identify the script by its SHA-1; the script must have been sent earlier with SCRIPT LOAD or EVAL",
        complexity: "The cost of the script and its commands, plus O(K^2) for K keys; conflicts cause retries",
        arguments: "sha1 numkeys [key...] [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "eval_ro",
        handler: Handler::Task(|cx, args| Box::pin(scripting::eval(cx, args))),
        arity: -3,
        flags: flags("readonly noscript stale skip_monitor no_mandatory_keys movablekeys"),
        keys: &[counted_keys(2, "RO access")],
        traits: Traits::BARRIER,
        since: "7.0.0",
        summary: "Like EVAL, but reject any write that the script attempts",
        complexity: "The cost of the script and its commands, plus O(K^2) for K keys; conflicts cause retries",
        arguments: "script numkeys [key...] [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "evalsha_ro",
        handler: Handler::Task(|cx, args| Box::pin(scripting::eval(cx, args))),
        arity: -3,
        flags: flags("readonly noscript stale skip_monitor no_mandatory_keys movablekeys"),
        keys: &[counted_keys(2, "RO access")],
        traits: Traits::BARRIER,
        since: "7.0.0",
        summary: "Like EVALSHA, but reject any write that the script attempts",
        complexity: "The cost of the script and its commands, plus O(K^2) for K keys; conflicts cause retries",
        arguments: "sha1 numkeys [key...] [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "fcall",
        handler: Handler::Task(|cx, args| Box::pin(functions::fcall(cx, args))),
        arity: -3,
        flags: flags("noscript stale skip_monitor no_mandatory_keys movablekeys"),
        keys: &[counted_keys(2, "RW access update")],
        traits: Traits::BARRIER,
        since: "7.0.0",
        summary: "Run a Lua function from a loaded library as one transaction, which may access keys in any slots",
        complexity: "The cost of the function and its commands, plus O(K^2) for K keys; conflicts cause retries",
        arguments: "function numkeys [key...] [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "fcall_ro",
        handler: Handler::Task(|cx, args| Box::pin(functions::fcall(cx, args))),
        arity: -3,
        flags: flags("readonly noscript stale skip_monitor no_mandatory_keys movablekeys"),
        keys: &[counted_keys(2, "RO access")],
        traits: Traits::BARRIER,
        since: "7.0.0",
        summary: "Like FCALL, but only for functions that have the no-writes flag",
        complexity: "The cost of the function and its commands, plus O(K^2) for K keys; conflicts cause retries",
        arguments: "function numkeys [key...] [arg...]",
        ..DEFAULTS
    },
    Command {
        name: "function",
        group: Group::Scripting,
        since: "7.0.0",
        summary: "Manage the Lua libraries that FCALL uses",
        ..CONTAINER
    },
    Command {
        name: "function|load",
        handler: Handler::Task(|cx, args| Box::pin(functions::load(cx, args))),
        arity: -3,
        flags: flags("write denyoom noscript"),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        since: "7.0.0",
        summary: "Install a Lua library on all nodes, or replace one",
        complexity: "O(B) for B bytes of source code, plus the time to run the library's top-level code",
        arguments: "[REPLACE] function-code",
        ..DEFAULTS
    },
    Command {
        name: "function|delete",
        handler: Handler::Task(|cx, args| Box::pin(functions::delete(cx, args))),
        arity: 3,
        flags: flags("write noscript"),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        since: "7.0.0",
        summary: "Uninstall one Lua library from all nodes",
        complexity: "O(log N) for N libraries",
        arguments: "library-name",
        ..DEFAULTS
    },
    Command {
        name: "function|flush",
        handler: Handler::Task(|cx, args| Box::pin(functions::flush(cx, args))),
        arity: -2,
        flags: flags("write noscript"),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        since: "7.0.0",
        summary: "Uninstall every Lua library from all nodes",
        arguments: "[flush-type:<ASYNC|SYNC>]",
        ..DEFAULTS
    },
    Command {
        name: "function|list",
        handler: Handler::Task(|cx, args| Box::pin(functions::list(cx, args))),
        arity: -2,
        flags: flags("noscript"),
        tips: &["nondeterministic_output_order"],
        since: "7.0.0",
        summary: "Show the installed libraries and the functions that each registers, optionally with the source code",
        complexity: "O(N) for N functions",
        arguments: "[LIBRARYNAME library-name-pattern] [WITHCODE]",
        ..DEFAULTS
    },
    Command {
        name: "function|stats",
        handler: Handler::Task(|cx, _| Box::pin(functions::stats(cx))),
        arity: 2,
        flags: flags("noscript allow_busy"),
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        since: "7.0.0",
        summary: "Show the longest-running script in the cluster, and count the libraries and functions",
        complexity: "O(N + L) for N nodes and L libraries",
        ..DEFAULTS
    },
    Command {
        name: "function|kill",
        handler: Handler::Task(|cx, _| Box::pin(scripting::kill(cx))),
        arity: 2,
        flags: flags("noscript allow_busy"),
        tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
        since: "7.0.0",
        summary: "Same as SCRIPT KILL",
        complexity: "O(N) for N nodes",
        ..DEFAULTS
    },
    Command {
        name: "function|help",
        categories: categories("scripting"),
        group: Group::Scripting,
        since: "7.0.0",
        ..HELP
    },
    Command {
        name: "script",
        group: Group::Scripting,
        since: "2.6.0",
        summary: "Manage the Lua scripts that EVALSHA uses",
        ..CONTAINER
    },
    Command {
        name: "script|load",
        handler: Handler::Task(|cx, args| Box::pin(scripting::load(cx, args))),
        arity: 3,
        flags: flags("noscript stale"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.6.0",
        summary: "Make a script available to EVALSHA on all nodes, and reply with its SHA-1",
        complexity: "O(B) for B bytes of source code",
        arguments: "script",
        ..DEFAULTS
    },
    Command {
        name: "script|exists",
        handler: Handler::Task(|cx, args| Box::pin(scripting::exists(cx, args))),
        arity: -3,
        flags: flags("noscript"),
        tips: &["request_policy:all_shards", "response_policy:agg_logical_and"],
        since: "2.6.0",
        summary: "For each SHA-1, reply 1 if EVALSHA would find the script, and 0 otherwise",
        complexity: "O(M) for M SHA-1 hashes",
        arguments: "sha1...",
        ..DEFAULTS
    },
    Command {
        name: "script|flush",
        handler: Handler::Task(|cx, args| Box::pin(scripting::flush(cx, args))),
        arity: -2,
        flags: flags("noscript"),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        since: "2.6.0",
        summary: "Remove every script from all nodes",
        arguments: "[flush-type:<ASYNC|SYNC>]",
        ..DEFAULTS
    },
    Command {
        name: "script|kill",
        handler: Handler::Task(|cx, _| Box::pin(scripting::kill(cx))),
        arity: 2,
        flags: flags("noscript allow_busy"),
        tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
        since: "2.6.0",
        summary: "Abort all running scripts and functions in the cluster, and discard their writes",
        complexity: "O(N) for N nodes",
        ..DEFAULTS
    },
    Command {
        name: "script|help",
        categories: categories("scripting"),
        group: Group::Scripting,
        since: "5.0.0",
        ..HELP
    },
];
