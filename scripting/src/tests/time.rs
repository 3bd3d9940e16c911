//! Tests that a script pauses (yields to its caller), and can be stopped, during every operation that can
//! take a long time. The tests count pauses, and never read a clock.

use gyre_protocol::Reply;

use crate::testing::{interpreter, script};
use crate::{ScriptCall, ScriptExecution, ScriptInput, ScriptStep};

/// Lua code that creates large values for the test `a_script_pauses_within_a_single_expensive_operation`.
const SETUP: &str = "
    local s, zeros, digits = ('x'):rep(2^22), ('\\0'):rep(2^22), ('1'):rep(2^22)
    local longer, open_parens, json = s .. 'y', ('('):rep(2^22), '\"' .. s .. '\"'
    local list = {} for i = 1, 2^17 do list[i] = i end
    local cleared_list = {} for i = 1, 2^18 do cleared_list[i] = i end
    for i = 1, 2^18 do cleared_list[i] = nil end
    local short_list = {} for i = 1, 7000 do short_list[i] = i end
";

/// Runs `call` up to its first `redis.call`, with which the scripts in this file mark the end of their setup.
fn run_until_setup_ends(call: ScriptCall) -> ScriptExecution {
    let mut execution = interpreter().begin(call);
    loop {
        match execution.resume(ScriptInput::Continue) {
            ScriptStep::Pause => {}
            ScriptStep::Command(_) => return execution,
            ScriptStep::Done(output) => panic!("{:?}", output.result),
        }
    }
}

/// Resumes the script with `input` until the script ends. Returns the number of pauses and the result.
fn pauses_until_done(
    execution: &mut ScriptExecution,
    input: impl Fn() -> ScriptInput,
) -> (usize, Result<Reply, String>) {
    for pauses in 0..10_000 {
        if let ScriptStep::Done(output) = execution.resume(input()) {
            return (pauses, output.result);
        }
    }
    panic!("the script did not finish");
}

#[test]
fn a_script_pauses_within_a_single_expensive_operation() {
    let operations = [
        "local _ = s .. 'z'",
        "local _ = s < longer",
        "local _ = zeros <= zeros",
        "local _ = digits + 0",
        "tonumber(digits)",
        "tonumber(digits, 16)",
        "s:upper()",
        "s:reverse()",
        "s:sub(2)",
        "s:rep(2)",
        "s:find('y', 1, true)",
        "s:find(longer)",
        "s:match('^x*')",
        "open_parens:match('^%b()')",
        "('y'):gsub('y', s)",
        "('%q'):format(s)",
        "table.concat(list)",
        "table.insert(list, 1, 0)",
        "table.remove(list, 1)",
        "table.maxn(list)",
        "table.foreach(list, math.randomseed)",
        "table.foreachi(list, getmetatable)",
        "next(cleared_list)",
        "for _ = 1, 20 do unpack(short_list) end",
        "redis.sha1hex(s)",
        "cjson.encode(s)",
        "cjson.decode(json)",
        "cmsgpack.pack(s)",
        "struct.pack('c0', s)",
        "pcall(struct.unpack, 's', s)",
        "pcall(struct.size, 'c' .. digits)",
        "loadstring(s)",
        "pcall(error, s)",
    ];
    // Run all operations in one script, because `SETUP` takes longer than the operations themselves. The
    // script repeats each operation until the test replies to `redis.call('again')` with null.
    let loops =
        operations.map(|operation| format!("while redis.call('again') do {operation} end\n")).concat();
    let mut execution = run_until_setup_ends(script(&format!("{SETUP} {loops} redis.call('end')")));
    let mut pauses_until_command = |reply: Reply| {
        let (mut step, mut pauses) = (execution.resume(ScriptInput::Reply(reply)), 0);
        while matches!(step, ScriptStep::Pause) {
            (step, pauses) = (execution.resume(ScriptInput::Continue), pauses + 1);
        }
        assert!(matches!(step, ScriptStep::Command(_)), "{step:?}");
        pauses
    };
    for operation in operations {
        let mut pauses = 0;
        let has_paused_enough = (0..8).any(|_| {
            pauses += pauses_until_command(Reply::Integer(1));
            pauses >= 3
        });
        assert!(has_paused_enough, "{operation}: {pauses} pauses");
        pauses_until_command(Reply::Null);
    }
}

#[test]
fn a_single_call_that_would_run_for_hours_can_be_stopped_in_any_context() {
    let calls = [
        "string.find(('('):rep(2^20), '%b()')",
        "string.find(('a'):rep(2^20), '[' .. ('b'):rep(2^20) .. ']')",
        "string.find(('a'):rep(2^21), ('a'):rep(2^20) .. 'b', 1, true)",
        "string.find(('a'):rep(2^20), '^(a*)%1*b')",
        "string.gsub(('a'):rep(2^20), '(b?)', ('%1'):rep(2^19))",
        "table.insert({}, -2147483647, 1)",
        "local s, t = ('x'):rep(2^20), {} for i = 1, 2^14 do t[i] = s end table.sort(t)",
        "local s, t = ('0'):rep(2^20), {} for i = 1, 7000 do t[i] = s end math.max(unpack(t))",
        "local s, t = ('0'):rep(2^20), {} for i = 1, 7000 do t[i] = s end string.char(unpack(t))",
        "loadstring('return x' .. (' or x'):rep(60000))",
        // Each of these coroutines runs only a few instructions. If instructions were counted per coroutine,
        // this script would never pause.
        "local function f(n) if n > 0 then for _ = 1, 9 do coroutine.wrap(f)(n - 1) end end end f(50)",
    ];
    let call_sites = [
        "f()",
        "while true do pcall(f) end",
        "xpcall(error, f)",
        "while true do coroutine.resume(coroutine.create(f)) end",
        "return setmetatable({}, {__index = f}).x",
        "table.sort({1, 2, 3}, f)",
        "error(setmetatable({}, {__index = f}))",
        "load(f)",
    ];
    for call in calls {
        for call_site in call_sites {
            let mut execution = run_until_setup_ends(script(&format!(
                "local function f() {call} end redis.call('go') {call_site}"
            )));
            for _ in 0..20 {
                assert!(
                    matches!(execution.resume(ScriptInput::Continue), ScriptStep::Pause),
                    "{call} in {call_site}"
                );
            }
            let (pauses, result) =
                pauses_until_done(&mut execution, || ScriptInput::Stop("ERR killed".to_string()));
            assert_eq!(result, Err("ERR killed".to_string()), "{call} in {call_site}");
            assert!(pauses < 20, "{call} in {call_site}: {pauses} pauses");
        }
    }
}

#[test]
fn a_script_pauses_during_lookups_in_a_table_of_colliding_keys() {
    // Lua hashes a number by adding its two 32-bit halves, so all numbers that `key` returns have the same
    // hash.
    let text = "
        local function key(i) return (struct.unpack('<d', struct.pack('<I4I4', 2^20 - i, 2^30 + i))) end
        local t = {} for i = 1, 3000 do t[key(i)] = true end
        local absent = key(0)
        redis.call('go')
        for _ = 1, 1000 do local _ = t[absent] end";
    let (pauses, _) = pauses_until_done(&mut run_until_setup_ends(script(text)), || ScriptInput::Continue);
    assert!(pauses >= 10, "{pauses}");
}

#[test]
fn long_strings_that_differ_in_a_few_bytes_do_not_cause_hash_collisions() {
    // Each hash collision counts as work, so many collisions would show up as additional pauses.
    let count_pauses = |make_argument: fn(usize) -> String| {
        let arguments = (0..5000).map(|id| make_argument(id).into_bytes()).collect();
        let mut execution = interpreter().begin(ScriptCall { arguments, ..script("return #ARGV") });
        pauses_until_done(&mut execution, || ScriptInput::Continue).0
    };
    let pauses_for_dissimilar_strings = count_pauses(|id| format!("{id:08}").repeat(125));
    assert!(
        count_pauses(|id| format!("{{id:{id:06},{}}}", "x".repeat(988))) <= pauses_for_dissimilar_strings + 1
    );
    assert!(
        count_pauses(|id| format!("{}{id:06}{}", "x".repeat(500), "x".repeat(494)))
            <= pauses_for_dissimilar_strings + 1
    );
}

#[test]
fn a_script_pauses_while_its_result_is_converted_to_a_reply_and_while_its_heap_is_freed() {
    for text in [
        "local t = {} for _ = 1, 17 do t = {t, t} end redis.call('go') return t",
        "local t = {} for i = 1, 3e5 do t[i] = {} end redis.call('go')",
    ] {
        let (pauses, result) =
            pauses_until_done(&mut run_until_setup_ends(script(text)), || ScriptInput::Continue);
        assert!(result.is_ok() && pauses >= 5, "{text}: {pauses} pauses");
    }
}
