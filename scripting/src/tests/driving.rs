//! Tests of suspending, resuming and stopping scripts.

use gyre_protocol::Reply;

use crate::testing::{interpreter, run, script};
use crate::{Call, Code, Input, LogLevel, Source, Step};

/// Scripts that call a command from different contexts, and return its reply.
const PLACES: &[&str] = &[
    "return redis.call('get')",
    "local done, reply = pcall(redis.call, 'get') return reply",
    "local done, reply = pcall(function() return redis.call('get') end) return reply",
    "return select(2, xpcall(function() return redis.call('get') end, error))",
    "return coroutine.wrap(function() return redis.call('get') end)()",
    "return coroutine.wrap(function() return coroutine.wrap(function() return redis.call('get') end)() end)()",
    "return setmetatable({}, {__index = function() return redis.call('get') end}).x",
    "return (('x'):gsub('x', function() return redis.call('get') end))",
    "local reply; table.sort({2, 1}, function() reply = redis.call('get') return false end) return reply",
    "local reply; load(function() reply = reply or redis.call('get') end) return reply",
];

#[test]
fn a_script_waits_for_replies_wherever_it_calls() {
    let mut interpreter = interpreter();
    for place in PLACES {
        let ended = run(interpreter, script(place), |words| {
            assert_eq!(words, [b"get"]);
            Reply::text("reply")
        });
        assert_eq!(ended.result, Ok(Reply::text("reply")), "{place}");
        interpreter = ended.interpreter.unwrap();
    }
}

#[test]
fn many_scripts_wait_side_by_side() {
    let text = "local sum = 0 for i = 1, 10 do sum = sum + redis.call('next', ARGV[1]) end return sum";
    let mut all: Vec<_> = (0..20).map(|_| interpreter().begin(script(text))).collect();
    for _ in 0..10 {
        for (number, running) in (0..).zip(&mut all) {
            let Step::Call(_) = running.resume(Input::Reply(Reply::Integer(number))) else { panic!() };
        }
    }
    for (number, running) in (0..).zip(&mut all) {
        let Step::Done(ended) = running.resume(Input::Reply(Reply::Integer(number))) else { panic!() };
        assert_eq!(ended.result, Ok(Reply::Integer(10 * number)));
    }
}

#[test]
fn a_long_script_pauses_and_goes_on() {
    let mut running = interpreter().begin(script("local n = 0 for i = 1, 1e6 do n = n + 1 end return n"));
    let mut pauses = 0;
    let ended = loop {
        match running.resume(Input::GoOn) {
            Step::Pause => pauses += 1,
            Step::Call(words) => panic!("{words:?}"),
            Step::Done(ended) => break ended,
        }
    };
    assert_eq!(ended.result, Ok(Reply::Integer(1_000_000)));
    assert!(pauses > 5, "{pauses}");
}

#[test]
fn nothing_holds_a_script_that_is_stopped() {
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
        let mut running = interpreter.begin(script(text));
        for _ in 0..5 {
            assert!(!matches!(running.resume(Input::GoOn), Step::Done(_)), "{text}");
        }
        let Step::Done(ended) = running.resume(Input::Stop("ERR killed".to_string())) else {
            panic!("{text}")
        };
        assert_eq!(ended.result, Err("ERR killed".to_string()), "{text}");
        interpreter = ended.interpreter.unwrap();
        let next =
            run(interpreter, script("local n = 0 for i = 1, 1e5 do n = n + 1 end return n"), |_| Reply::Null);
        assert_eq!(next.result, Ok(Reply::Integer(100_000)), "after {text}");
        interpreter = next.interpreter.unwrap();
    }
}

#[test]
fn scripts_may_be_dropped_at_any_step() {
    drop(interpreter().begin(script("return 1")));
    for text in PLACES.iter().chain(&["while true do pcall(function() while true do end end) end"]) {
        let mut running = interpreter().begin(script(text));
        assert!(!matches!(running.resume(Input::GoOn), Step::Done(_)));
        drop(running);
    }
    let mut running = interpreter().begin(script("return 1"));
    let Step::Done(ended) = running.resume(Input::GoOn) else { panic!() };
    assert_eq!(ended.result, Ok(Reply::Integer(1)));
    let Step::Done(nothing) = running.resume(Input::GoOn) else { panic!() };
    assert!(nothing.result.is_err() && nothing.interpreter.is_none());
}

#[test]
fn a_script_that_has_not_begun_can_be_stopped() {
    let mut running = interpreter().begin(script("return 1"));
    let Step::Done(ended) = running.resume(Input::Stop("ERR no".to_string())) else { panic!() };
    assert_eq!(ended.result, Err("ERR no".to_string()));
    assert!(ended.interpreter.is_some());
}

#[test]
fn a_run_is_the_same_whenever_it_is_repeated() {
    let text = "
        math.random()
        for i = 1, 3e5 do end
        local t = {} for i = 1, 100 do t['k' .. i] = i end
        local names = {} for name in pairs(t) do names[#names + 1] = name end
        return {tostring(math.random()), tostring(os.clock()), table.concat(names), collectgarbage('count')}";
    let call =
        Call { now_ms: 1_700_000_000_123, seed: 42, ..Call::new(Code::Script(Source::new(text.as_bytes()))) };
    let first = run(interpreter(), call.clone(), |_| Reply::Null);
    let again = run(first.interpreter.unwrap(), call.clone(), |_| Reply::Null);
    assert!(matches!(&first.result, Ok(Reply::Array(items)) if items.len() == 4));
    assert_eq!(first.result, again.result);
    let other = run(again.interpreter.unwrap(), Call { seed: 43, ..call }, |_| Reply::Null);
    assert_ne!(first.result, other.result);
}

#[test]
fn logged_lines_come_with_the_result() {
    let text = "redis.log(redis.LOG_WARNING, 'one', 2, {}, 'three') redis.log(0, '') return 1";
    let ended = run(interpreter(), script(text), |_| Reply::Null);
    let logs: Vec<_> = ended.logs.iter().map(|log| (log.level, log.text.as_slice())).collect();
    assert_eq!(logs, [(LogLevel::Warning, &b"one 2 three"[..]), (LogLevel::Debug, b"")]);
    let many =
        run(ended.interpreter.unwrap(), script("for i = 1, 1e5 do redis.log(3, 'x') end"), |_| Reply::Null);
    assert_eq!(many.logs.len(), 1000);
}
