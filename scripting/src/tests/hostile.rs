//! Tests with scripts that try to crash the process or exhaust its stack or memory.

use gyre_protocol::Reply;
use proptest::prelude::{prop_assert, proptest};

use crate::testing::{eval, eval_error, interpreter, run, script};

#[test]
fn exhausting_the_stack_is_an_error() {
    for text in [
        "local function f() return 1 + f() end f()",
        "local function f() local x = pcall(f) error('x') end f()",
        "local function f() return ('x'):gsub('x', f) end f()",
        "local function f() return coroutine.wrap(f)() end f()",
        "local function f() return (coroutine.wrap(function() return (f()) end)()) end f()",
        "local t = setmetatable({}, {}) getmetatable(t).__index = function(t, k) return t[k .. 'x'] end return t.x",
        "local t = setmetatable({}, {}) getmetatable(t).__index = t return t.x",
        "local function f() table.sort({1, 2, 3}, f) end f()",
        "local t = setmetatable({}, {}) getmetatable(t).__tostring = function() return tostring(t) end return tostring(t)",
        "local function f() return xpcall(f, f) end f() error('x')",
        "local function f() load(f) error('x') end f()",
        "return ('x'):rep(1e5):find(('x?'):rep(1e5))",
        "return ('x'):rep(1e5):find(('(x'):rep(1e5))",
    ] {
        assert!(!eval_error(text).is_empty(), "{text}");
    }
    for nesting_prefix in ["(", "{", "function() return ", "- ", "not ", "a.b[", "'x' .. "] {
        assert!(
            eval_error(&format!("return {}", nesting_prefix.repeat(100_000))).contains("compiling"),
            "{nesting_prefix}"
        );
    }
}

#[test]
fn exhausting_the_memory_is_an_error_and_discards_the_interpreter() {
    for text in [
        "local t = {} while true do t[#t + 1] = ('x'):rep(1e6) .. #t end",
        "local s = 'x' while true do s = s .. s end",
        "local t = {} for i = 1, 1e9 do t[i] = {i} end",
    ] {
        let output = run(interpreter(), script(text), |_| Reply::Null);
        assert!(
            output.result.as_ref().is_err_and(|text| text.contains("not enough memory")),
            "{:?}",
            output.result
        );
        assert!(output.interpreter.is_none());
    }
    for text in [
        "return ('x'):rep(2^40)",
        "return ('x'):rep(2^31 - 1)",
        "local s = ('x'):rep(1e8) return cjson.encode({s, s, s, s})",
        "local s = ('x'):rep(1e8) return cmsgpack.pack({s, s, s, s})",
    ] {
        assert!(eval_error(text).contains("not enough memory"), "{text}: {}", eval_error(text));
    }
    assert_eq!(eval("return #(''):rep(2^31 - 1)"), Ok(Reply::Integer(0)));
}

#[test]
fn the_garbage_of_one_script_does_not_make_the_next_script_run_out_of_memory() {
    let mut interpreter = interpreter();
    for _ in 0..10 {
        let output = run(interpreter, script("local s = ('x'):rep(1e8) return #s"), |_| Reply::Null);
        assert_eq!(output.result, Ok(Reply::Integer(100_000_000)));
        interpreter = output.interpreter.unwrap();
    }
}

#[test]
fn data_that_is_nested_too_deeply_or_has_too_many_values_causes_an_error() {
    for text in [
        "cjson.decode_max_depth(2^31 - 1) cjson.decode(('['):rep(1e6))",
        "cjson.decode_max_depth(2^31 - 1) cjson.decode(('{\"a\":'):rep(1e6))",
        "cjson.encode_max_depth(2^31 - 1) local t = {} t[1] = t cjson.encode(t)",
        "cjson.encode_max_depth(2^31 - 1) local t = {} t.x = t cjson.encode(t)",
        "cmsgpack.unpack(('\\145'):rep(1e6))",
        "cmsgpack.unpack(('\\129\\1'):rep(1e6))",
        "cmsgpack.unpack(('\\1'):rep(1e5))",
        "struct.unpack(('b'):rep(1e5), ('x'):rep(1e5))",
    ] {
        assert!(!eval_error(text).is_empty(), "{text}");
    }
}

#[test]
fn decoding_deeply_nested_json_on_a_deep_call_stack_does_not_crash_the_interpreter() {
    let text = "
        cjson.decode_max_depth(1e6)
        local function f(n)
          if n == 0 then return pcall(cjson.decode, ('['):rep(1e5)) end
          return (('x'):gsub('x', function() f(n - 1) return 'y' end))
        end
        for n = 1, 250 do pcall(f, n) end
        return 1";
    assert_eq!(eval(text), Ok(Reply::Integer(1)));
}

proptest! {
    #[test]
    fn running_arbitrary_text_as_a_script_leaves_the_interpreter_reusable(text in "\\PC{0,40}") {
        let output = run(interpreter(), script(&text), |_| Reply::Null);
        prop_assert!(output.interpreter.is_some());
    }

    #[test]
    fn running_an_arbitrary_sequence_of_lua_tokens_leaves_the_interpreter_reusable(
        tokens in proptest::collection::vec(proptest::sample::select(vec![
            "local", "x", "=", "1", "return", "end", "function", "(", ")", "{", "}", "if", "then", "for", "in", "do", ",",
            "pairs", "redis", ".", "call", "'a'", "..", "[", "]", "nil", "not", "-", "#", "%", "string", "error", "pcall",
            "unpack", "setmetatable", "_G", "coroutine", "wrap", "~=", "and", "or", "...", ":", "rep", "\n",
        ]), 0..30)
    ) {
        let output = run(interpreter(), script(&tokens.join(" ")), |_| Reply::Null);
        prop_assert!(output.interpreter.is_some());
    }
}
