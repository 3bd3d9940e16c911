//! Tests of suspending, resuming and stopping scripts.

use gyre_protocol::Reply;

use crate::testing::{interpreter, run, script};
use crate::{ScriptCall, ScriptCode, ScriptInput, ScriptLogLevel, ScriptSource, ScriptStep};

/// Each of these scripts calls a command from a different context, such as a coroutine or a metamethod, and
/// returns the command's reply.
const CALL_SITES: &[&str] = &[
    "return redis.call('get')",
    "local ok, reply = pcall(redis.call, 'get') return reply",
    "local ok, reply = pcall(function() return redis.call('get') end) return reply",
    "return select(2, xpcall(function() return redis.call('get') end, error))",
    "return coroutine.wrap(function() return redis.call('get') end)()",
    "return coroutine.wrap(function() return coroutine.wrap(function() return redis.call('get') end)() end)()",
    "return setmetatable({}, {__index = function() return redis.call('get') end}).x",
    "return (('x'):gsub('x', function() return redis.call('get') end))",
    "local reply; table.sort({2, 1}, function() reply = redis.call('get') return false end) return reply",
    "local reply; load(function() reply = reply or redis.call('get') end) return reply",
];

#[test]
fn a_script_can_call_commands_from_any_context() {
    let mut interpreter = interpreter();
    for call_site in CALL_SITES {
        let output = run(interpreter, script(call_site), |command| {
            assert_eq!(command, [b"get"]);
            Reply::text("reply")
        });
        assert_eq!(output.result, Ok(Reply::text("reply")), "{call_site}");
        interpreter = output.interpreter.unwrap();
    }
}

#[test]
fn many_scripts_can_be_suspended_at_once() {
    let text = "local sum = 0 for i = 1, 10 do sum = sum + redis.call('next', ARGV[1]) end return sum";
    let mut executions: Vec<_> = (0..20).map(|_| interpreter().begin(script(text))).collect();
    for _ in 0..10 {
        for (number, execution) in (0..).zip(&mut executions) {
            let ScriptStep::Command(_) = execution.resume(ScriptInput::Reply(Reply::Integer(number))) else {
                panic!()
            };
        }
    }
    for (number, execution) in (0..).zip(&mut executions) {
        let ScriptStep::Done(output) = execution.resume(ScriptInput::Reply(Reply::Integer(number))) else {
            panic!()
        };
        assert_eq!(output.result, Ok(Reply::Integer(10 * number)));
    }
}

#[test]
fn a_long_script_pauses_and_resumes() {
    let mut execution = interpreter().begin(script("local n = 0 for i = 1, 1e6 do n = n + 1 end return n"));
    let mut pauses = 0;
    let output = loop {
        match execution.resume(ScriptInput::Continue) {
            ScriptStep::Pause => pauses += 1,
            ScriptStep::Command(command) => panic!("{command:?}"),
            ScriptStep::Done(output) => break output,
        }
    };
    assert_eq!(output.result, Ok(Reply::Integer(1_000_000)));
    assert!(pauses > 5, "{pauses}");
}

#[test]
fn a_script_cannot_avoid_being_stopped() {
    let mut interpreter = interpreter();
    for text in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do pcall(redis.call, 'get') end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "local function f() while true do pcall(f) end end f()",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "local f = coroutine.wrap(function() while true do coroutine.yield() end end) while true do f() end",
        "while true do pcall(string.find, ('a'):rep(100), ('a*'):rep(20) .. 'b') end",
        "while true do ('x'):gsub('x', function() while true do pcall(error) end end) end",
        "local t = {} for i = 1, 100 do t = {t, t} end return cjson.encode(t)",
        "local t = {} for i = 1, 15 do local s = {} for i = 1, 50 do s[i] = t end t = s end return cmsgpack.pack(t)",
        "setmetatable({}, {__index = function(t, k) while true do end end}).x()",
    ] {
        let mut execution = interpreter.begin(script(text));
        for _ in 0..5 {
            assert!(!matches!(execution.resume(ScriptInput::Continue), ScriptStep::Done(_)), "{text}");
        }
        let ScriptStep::Done(output) = execution.resume(ScriptInput::Stop("ERR killed".to_string())) else {
            panic!("{text}")
        };
        assert_eq!(output.result, Err("ERR killed".to_string()), "{text}");
        interpreter = output.interpreter.unwrap();
        let next_output =
            run(interpreter, script("local n = 0 for i = 1, 1e5 do n = n + 1 end return n"), |_| Reply::Null);
        assert_eq!(next_output.result, Ok(Reply::Integer(100_000)), "after {text}");
        interpreter = next_output.interpreter.unwrap();
    }
}

#[test]
fn a_script_can_be_dropped_at_any_step_and_resuming_a_finished_script_is_an_error() {
    drop(interpreter().begin(script("return 1")));
    for text in CALL_SITES.iter().chain(&["while true do pcall(function() while true do end end) end"]) {
        let mut execution = interpreter().begin(script(text));
        assert!(!matches!(execution.resume(ScriptInput::Continue), ScriptStep::Done(_)));
        drop(execution);
    }
    let mut execution = interpreter().begin(script("return 1"));
    let ScriptStep::Done(output) = execution.resume(ScriptInput::Continue) else { panic!() };
    assert_eq!(output.result, Ok(Reply::Integer(1)));
    let ScriptStep::Done(output_after_end) = execution.resume(ScriptInput::Continue) else { panic!() };
    assert!(output_after_end.result.is_err() && output_after_end.interpreter.is_none());
}

#[test]
fn a_script_can_be_stopped_before_it_starts() {
    let mut execution = interpreter().begin(script("return 1"));
    let ScriptStep::Done(output) = execution.resume(ScriptInput::Stop("ERR no".to_string())) else {
        panic!()
    };
    assert_eq!(output.result, Err("ERR no".to_string()));
    assert!(output.interpreter.is_some());
}

#[test]
fn execution_is_deterministic() {
    let text = "
        math.random()
        for i = 1, 3e5 do end
        local t = {} for i = 1, 100 do t['k' .. i] = i end
        local names = {} for name in pairs(t) do names[#names + 1] = name end
        return {tostring(math.random()), tostring(os.clock()), table.concat(names), collectgarbage('count')}";
    let call = ScriptCall {
        now_ms: 1_700_000_000_123,
        seed: 42,
        ..ScriptCall::new(ScriptCode::Script(ScriptSource::new(text.as_bytes())))
    };
    let first_output = run(interpreter(), call.clone(), |_| Reply::Null);
    let second_output = run(first_output.interpreter.unwrap(), call.clone(), |_| Reply::Null);
    assert!(matches!(&first_output.result, Ok(Reply::Array(items)) if items.len() == 4));
    assert_eq!(first_output.result, second_output.result);
    let other_seed_output =
        run(second_output.interpreter.unwrap(), ScriptCall { seed: 43, ..call }, |_| Reply::Null);
    assert_ne!(first_output.result, other_seed_output.result);
}

#[test]
fn log_lines_are_returned_with_the_result() {
    let text = "redis.log(redis.LOG_WARNING, 'one', 2, {}, 'three') redis.log(0, '') return 1";
    let output = run(interpreter(), script(text), |_| Reply::Null);
    let logs: Vec<_> = output.logs.iter().map(|log| (log.level, log.text.as_slice())).collect();
    assert_eq!(logs, [(ScriptLogLevel::Warning, &b"one 2 three"[..]), (ScriptLogLevel::Debug, b"")]);
    let many_lines_output =
        run(output.interpreter.unwrap(), script("for i = 1, 1e5 do redis.log(3, 'x') end"), |_| Reply::Null);
    assert_eq!(many_lines_output.logs.len(), 1000);
}
