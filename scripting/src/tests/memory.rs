//! Tests that all memory allocated for a script counts against the script's limits and against the node's
//! memory budget.

use std::sync::Arc;

use gyre_protocol::{MemoryBudget, Reply};

use crate::testing::{eval, eval_error, run, script};
use crate::{
    Interpreter, ScriptCall, ScriptCode, ScriptExecution, ScriptInput, ScriptOutput, ScriptSource, ScriptStep,
};

const MIB: usize = 1 << 20;
const BUDGET_EXHAUSTED_ERROR: &str =
    "ERR not enough memory: this node's memory budget for requests in progress is exhausted; retry later";
/// Lua code that defines `s`, a string of 512 KiB, and `t`, a list that holds `s` 1,000 times.
const DEFINE_LARGE_VALUES: &str = "local s = ('x'):rep(2^19) local t = {} for i = 1, 1000 do t[i] = s end";

fn interpreter_with(budget: &Arc<MemoryBudget>) -> Interpreter {
    Interpreter::new("7.4.0", budget).unwrap()
}

/// Runs the script `text` under `budget`. Each command that the script calls returns a different string of
/// 512 KiB.
fn run_with_budget(budget: &Arc<MemoryBudget>, text: &str) -> ScriptOutput {
    let mut count = 0_u64;
    run(interpreter_with(budget), script(text), |_| {
        count += 1;
        Reply::Bulk(count.to_le_bytes().repeat(MIB / 16))
    })
}

/// Resumes the script until it calls a command. The script stays suspended there, and keeps its memory.
fn run_until_command(mut execution: ScriptExecution) -> ScriptExecution {
    while matches!(execution.resume(ScriptInput::Continue), ScriptStep::Pause) {}
    execution
}

#[test]
fn every_allocation_of_a_script_counts_against_the_budget() {
    let budget = MemoryBudget::new(8 * MIB);
    for text in [
        "return #s:gsub('.+', ('%0'):rep(100))",
        "return #s:gsub('x', 'a long replacement, a long replacement')",
        "return #s:rep(100)",
        "return #('%s'):rep(100):format(unpack(t))",
        "return #table.concat(t)",
        "return #struct.pack(('c0'):rep(100), unpack(t))",
        "return #cjson.encode(t)",
        "return #cjson.decode('[' .. ('[],'):rep(2^18) .. '1]')",
        "return #cmsgpack.pack(t)",
        "redis.call('echo', unpack(t, 1, 100))",
        "for i = 1, 100 do t[i] = redis.call('get') end",
        "return {unpack(t, 1, 100)}",
        "for i = 1, 1000 do t[i] = {ok = s} end return t",
        "for i = 1, 1000 do t[i] = {err = s} end return t",
        "for i = 1, 1000 do t[i] = {big_number = s} end return t",
        "for i = 1, 1000 do t[i] = {verbatim_string = {format = 'txt', string = s}} end return t",
        "t = {} for _ = 1, 20 do t = {t, t} end return t",
        "t = {} for _ = 1, 20 do t = {map = {a = t, b = t}} end return t",
        "for i = 1, 100 do t[i] = select(2, pcall(function() return _G[i .. s] end)) end",
        "loadstring(('x = {} '):rep(2^19))",
        "error(setmetatable({}, {__index = function() return s:rep(100) end}))",
        // The last two scripts try to catch the memory error. If they could, their results would depend on
        // how much of the budget other requests are using.
        "pcall(string.rep, s, 100) return 1",
        "coroutine.resume(coroutine.create(function() return table.concat(t) end)) return 1",
    ] {
        let output = run_with_budget(&budget, &format!("{DEFINE_LARGE_VALUES} {text}"));
        assert_eq!(output.result.err().as_deref(), Some(BUDGET_EXHAUSTED_ERROR), "{text}");
        assert_eq!(budget.used_bytes(), 0, "{text}");
    }
    let call = ScriptCall { arguments: vec![vec![0; 9 * MIB]], ..script("return 1") };
    assert_eq!(
        run(interpreter_with(&budget), call, |_| Reply::Null).result,
        Err(BUDGET_EXHAUSTED_ERROR.to_string())
    );
}

#[test]
fn the_buffers_of_a_script_are_limited_to_256_mib_even_if_the_budget_is_larger() {
    let message = eval_error(&format!("{DEFINE_LARGE_VALUES} redis.call('echo', unpack(t))"));
    assert!(
        message.starts_with("ERR not enough memory: the buffers") && message.contains("256 MiB"),
        "{message}"
    );
}

#[test]
fn temporary_large_strings_are_collected_before_they_exhaust_the_budget() {
    let budget = MemoryBudget::new(8 * MIB);
    for text in ["local _ = redis.call('get')", "local _ = s .. i", "pcall(function() return _G[s .. i] end)"]
    {
        let output =
            run_with_budget(&budget, &format!("{DEFINE_LARGE_VALUES} for i = 1, 100 do {text} end return 1"));
        assert_eq!(output.result, Ok(Reply::Integer(1)), "{text}");
    }
}

#[test]
fn concurrent_scripts_share_the_budget_and_a_small_script_runs_even_if_the_budget_is_exhausted() {
    let budget = MemoryBudget::new(16 * MIB);
    let large_script =
        "local t = {} for i = 1, 20 do t[i] = ('x'):rep(2^19) .. i end redis.call('wait') return #t";
    // A script's first 512 KiB do not count against the budget. The script that runs next leaves more garbage
    // than that in `used_interpreter`. Despite the garbage, that interpreter must be able to run
    // `small_script` below, while the budget is exhausted.
    let used_interpreter = run_with_budget(&budget, "return #('x'):rep(2^21)").interpreter.unwrap();
    let suspended_script = run_until_command(interpreter_with(&budget).begin(script(large_script)));
    assert!(budget.used_bytes() > 9 * MIB);
    assert_eq!(run_with_budget(&budget, large_script).result, Err(BUDGET_EXHAUSTED_ERROR.to_string()));

    let mut remaining_budget = budget.reservation();
    while remaining_budget.grow(1024).is_ok() {}
    let small_script =
        "local t = {} for i = 1, 1e4 do t[i % 100] = cjson.encode({i}) end return redis.call('get')";
    for interpreter in [used_interpreter, interpreter_with(&budget)] {
        assert_eq!(
            run(interpreter, script(small_script), |_| Reply::Integer(1)).result,
            Ok(Reply::Integer(1))
        );
    }
    drop((suspended_script, remaining_budget));
    assert_eq!(budget.used_bytes(), 0);
    assert_eq!(run_with_budget(&budget, large_script).result, Ok(Reply::Integer(20)));
}

#[test]
fn an_idle_interpreter_keeps_neither_arguments_nor_garbage() {
    let budget = MemoryBudget::new(64 * MIB);
    let call = ScriptCall { arguments: vec![vec![b'x'; 8 * MIB]], ..script("return #(ARGV[1] .. 'y')") };
    let idle_interpreter = run(interpreter_with(&budget), call, |_| Reply::Null).interpreter.unwrap();
    assert_eq!(budget.used_bytes(), 0);
    // A running script reserves memory for the interpreter's whole heap, so the budget's usage now shows how
    // much the interpreter has retained from the previous script.
    let _execution = run_until_command(idle_interpreter.begin(script("redis.call('wait')")));
    assert!(budget.used_bytes() < MIB, "{}", budget.used_bytes());
}

#[test]
fn logs_error_messages_status_replies_and_shebangs_are_limited_in_size() {
    let budget = MemoryBudget::new(16 * MIB);
    let output = run_with_budget(
        &budget,
        &format!("{DEFINE_LARGE_VALUES} redis.log(0, unpack(t)) for _ = 1, 9 do redis.log(0, s) end"),
    );
    assert_eq!((output.result, output.logs.len()), (Ok(Reply::Null), 2));
    for text in [
        "error(s)",
        "error({err = s})",
        "return _G[s]",
        "error(redis.error_reply(s))",
        "assert(loadstring('1' .. s))",
    ] {
        let message =
            run_with_budget(&MemoryBudget::new(64 * MIB), &format!("local s = ('x'):rep(2^21) {text}"))
                .result;
        assert!((MIB..MIB + 200).contains(&message.unwrap_err().len()), "{text}");
    }
    assert!(eval_error("return {ok = ('x'):rep(2^21)}").contains("return a string instead"));
    assert!(
        eval_error(&format!("#!lua {}\nreturn 1", "flags= ".repeat(MIB))).contains("Invalid script shebang")
    );
}

#[test]
fn the_total_size_of_the_function_descriptions_in_a_library_is_limited() {
    let text = "#!lua name=lib
        local s = ('x'):rep(2^19)
        for i = 1, 1000 do redis.register_function{function_name = 'f' .. i, callback = function() end, description = s} end";
    let call = ScriptCall::new(ScriptCode::Library(ScriptSource::new(text.as_bytes())));
    let output = run(interpreter_with(&MemoryBudget::new(8 * MIB)), call, |_| Reply::Null);
    assert!(output.result.unwrap_err().ends_with("split the library"));
}

#[test]
fn a_script_continues_after_a_call_whose_arguments_nearly_fill_the_lua_stack() {
    let define_strings = "local t = {} for i = 1, 7999 do t[i] = 'v' .. i end";
    for count in [7800, 7900, 7990, 7999] {
        for function in ["redis.call", "redis.log", "cmsgpack.pack", "bit.bor", "string.char"] {
            let text =
                format!("{define_strings} pcall(function() {function}(unpack(t, 1, {count})) end) return 1");
            assert_eq!(eval(&text), Ok(Reply::Integer(1)), "{function} with {count}");
        }
    }
}

/// `mlua`, the Rust binding for Lua, addresses arguments and results by negative stack indexes, and Lua
/// interprets the index -10000 as its registry, a table that scripts must not reach. So no call may pass or
/// return 10,000 values.
#[test]
fn a_call_with_ten_thousand_arguments_or_results_is_an_error() {
    let define_spread = format!(
        "local function spread(n, f, ...) if n == 0 then return f(...) end return spread(n - 1, f, {} ...) end",
        "1, ".repeat(100)
    );
    assert!(
        eval_error(&format!("{define_spread} return spread(101, cmsgpack.pack)"))
            .ends_with("(too many arguments)")
    );
    assert!(
        eval_error(&format!("{define_spread} return spread(100, function(...) return 1, ... end)"))
            .ends_with("(too many results)")
    );
}

#[test]
fn memory_for_arguments_stays_reserved_if_the_script_pauses_while_copying_them_to_lua() {
    let budget = MemoryBudget::new(64 * MIB);
    let arguments = (0..32).map(|byte| vec![byte; MIB]).collect();
    let mut execution = interpreter_with(&budget).begin(ScriptCall { arguments, ..script("return 1") });
    assert!(matches!(execution.resume(ScriptInput::Continue), ScriptStep::Pause));
    assert!(budget.used_bytes() > 31 * MIB, "{}", budget.used_bytes());
}
