//! The specs (command table entries) of the commands that run and manage Lua scripts and functions. The
//! handlers are in the server crate, under `src/client`.

use crate::spec::key_spec::counted_keys;
use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Scripting.command("eval", -3, Handler::Server(ServerCommand::Eval))
        .flags("noscript stale skip_monitor no_mandatory_keys movablekeys")
        .key_specs(&[counted_keys(2, "RW access update")]).with(Traits::BARRIER)
        .arguments("script numkeys [key...] [arg...]").since("2.6.0")
        .complexity("The cost of the script and its commands, plus O(K log K) for K keys; conflicts cause retries")
        .summary("Run Lua source code as one transaction, which may access keys in any slots"),
    Group::Scripting.command("evalsha", -3, Handler::Server(ServerCommand::Evalsha))
        .flags("noscript stale skip_monitor no_mandatory_keys movablekeys")
        .key_specs(&[counted_keys(2, "RW access update")]).with(Traits::BARRIER)
        .arguments("sha1 numkeys [key...] [arg...]").since("2.6.0")
        .complexity("The cost of the script and its commands, plus O(K log K) for K keys; conflicts cause retries")
        .summary("Like EVAL, but identify the script by its SHA-1; the script must have been sent earlier with SCRIPT LOAD or EVAL"),
    Group::Scripting.command("eval_ro", -3, Handler::Server(ServerCommand::EvalRo))
        .flags("readonly noscript stale skip_monitor no_mandatory_keys movablekeys")
        .key_specs(&[counted_keys(2, "RO access")]).with(Traits::BARRIER)
        .arguments("script numkeys [key...] [arg...]").since("7.0.0")
        .complexity("The cost of the script and its commands, plus O(K log K) for K keys; conflicts cause retries")
        .summary("Like EVAL, but reject any write that the script attempts"),
    Group::Scripting.command("evalsha_ro", -3, Handler::Server(ServerCommand::EvalshaRo))
        .flags("readonly noscript stale skip_monitor no_mandatory_keys movablekeys")
        .key_specs(&[counted_keys(2, "RO access")]).with(Traits::BARRIER)
        .arguments("sha1 numkeys [key...] [arg...]").since("7.0.0")
        .complexity("The cost of the script and its commands, plus O(K log K) for K keys; conflicts cause retries")
        .summary("Like EVALSHA, but reject any write that the script attempts"),
    Group::Scripting.command("fcall", -3, Handler::Server(ServerCommand::Fcall))
        .flags("noscript stale skip_monitor no_mandatory_keys movablekeys")
        .key_specs(&[counted_keys(2, "RW access update")]).with(Traits::BARRIER)
        .arguments("function numkeys [key...] [arg...]").since("7.0.0")
        .complexity("The cost of the function and its commands, plus O(K log K) for K keys; conflicts cause retries")
        .summary("Run a Lua function from a loaded library as one transaction, which may access keys in any slots"),
    Group::Scripting.command("fcall_ro", -3, Handler::Server(ServerCommand::FcallRo))
        .flags("readonly noscript stale skip_monitor no_mandatory_keys movablekeys")
        .key_specs(&[counted_keys(2, "RO access")]).with(Traits::BARRIER)
        .arguments("function numkeys [key...] [arg...]").since("7.0.0")
        .complexity("The cost of the function and its commands, plus O(K log K) for K keys; conflicts cause retries")
        .summary("Like FCALL, but only for functions that have the no-writes flag"),
    Group::Scripting.container("function").since("7.0.0")
        .summary("Manage the Lua libraries that FCALL uses"),
    Group::Scripting.command("function|load", -3, Handler::Server(ServerCommand::FunctionLoad))
        .flags("write denyoom noscript")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments("[REPLACE] function-code").since("7.0.0")
        .complexity("O(B) for B bytes of source code, plus the time to run the library's top-level code")
        .summary("Install a Lua library on all nodes, or replace one"),
    Group::Scripting.command("function|delete", 3, Handler::Server(ServerCommand::FunctionDelete))
        .flags("write noscript").tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments("library-name").since("7.0.0").complexity("O(log N) for N libraries")
        .summary("Uninstall one Lua library from all nodes"),
    Group::Scripting.command("function|flush", -2, Handler::Server(ServerCommand::FunctionFlush))
        .flags("write noscript").tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments("[flush-type:<ASYNC|SYNC>]").since("7.0.0")
        .summary("Uninstall every Lua library from all nodes"),
    Group::Scripting.command("function|list", -2, Handler::Server(ServerCommand::FunctionList))
        .flags("noscript").tips(&["nondeterministic_output_order"])
        .arguments("[LIBRARYNAME library-name-pattern] [WITHCODE]").since("7.0.0")
        .complexity("O(N) for N functions")
        .summary("Show the installed libraries and the functions that each registers, optionally with the source code"),
    Group::Scripting.command("function|stats", 2, Handler::Server(ServerCommand::FunctionStats))
        .flags("noscript allow_busy")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .since("7.0.0").complexity("O(N + L) for N nodes and L libraries")
        .summary("Show the longest-running script in the cluster, and count the libraries and functions"),
    Group::Scripting.command("function|kill", 2, Handler::Server(ServerCommand::FunctionKill))
        .flags("noscript allow_busy").tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .since("7.0.0").complexity("O(N) for N nodes")
        .summary("Same as SCRIPT KILL"),
    Group::Scripting.command("function|dump", 2, Handler::Server(ServerCommand::FunctionDump))
        .flags("noscript").since("7.0.0")
        .summary("Export all libraries in Redis's binary format"),
    Group::Scripting.command("function|restore", -3, Handler::Server(ServerCommand::FunctionRestore))
        .flags("write denyoom noscript").tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments("serialized-value [policy:<FLUSH|APPEND|REPLACE>]").since("7.0.0")
        .summary("Load the libraries of a FUNCTION DUMP, all or none"),
    Group::Scripting.help("function|help").since("7.0.0"),
    Group::Scripting.container("script").since("2.6.0")
        .summary("Manage the Lua scripts that EVALSHA uses"),
    Group::Scripting.command("script|load", 3, Handler::Server(ServerCommand::ScriptLoad))
        .flags("noscript stale").tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments("script").since("2.6.0").complexity("O(B) for B bytes of source code")
        .summary("Make a script available to EVALSHA on all nodes, and reply with its SHA-1"),
    Group::Scripting.command("script|exists", -3, Handler::Server(ServerCommand::ScriptExists))
        .flags("noscript").tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
        .arguments("sha1...").since("2.6.0").complexity("O(M) for M SHA-1 hashes")
        .summary("For each SHA-1, reply 1 if EVALSHA would find the script, and 0 otherwise"),
    Group::Scripting.command("script|flush", -2, Handler::Server(ServerCommand::ScriptFlush))
        .flags("noscript").tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments("[flush-type:<ASYNC|SYNC>]").since("2.6.0")
        .summary("Remove every script from all nodes"),
    Group::Scripting.command("script|kill", 2, Handler::Server(ServerCommand::ScriptKill))
        .flags("noscript allow_busy").tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
        .since("2.6.0").complexity("O(N) for N nodes")
        .summary("Abort all running scripts and functions in the cluster, and discard their writes"),
    Group::Scripting.command("script|show", 3, Handler::Server(ServerCommand::ScriptShow))
        .flags("noscript stale").arguments("sha1").since("8.0.0")
        .summary("Show the source code of a script"),
    Group::Scripting.help("script|help").since("5.0.0"),
];
