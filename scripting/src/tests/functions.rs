//! Tests of function libraries (`FUNCTION LOAD` and `FCALL`).

use gyre_protocol::Reply;

use crate::shebang::ScriptFlags;
use crate::testing::{interpreter, run};
use crate::{FunctionInfo, ScriptCall, ScriptCode, ScriptOutput, ScriptSource};

fn load(text: &str) -> ScriptOutput {
    run(interpreter(), ScriptCall::new(ScriptCode::Library(ScriptSource::new(text.as_bytes()))), |command| {
        panic!("{command:?}")
    })
}

fn load_error(code: &str) -> String {
    load(&format!("#!lua name=lib\n{code}")).result.unwrap_err()
}

#[test]
fn loading_a_library_returns_its_functions() {
    let output = load(
        "#!lua name=lib
        redis.register_function('simple', function() end)
        redis.register_function{
            FUNCTION_NAME = 'full', callback = function() end, description = 'what it does', flags = {'no-writes', 'ALLOW-OOM'}
        }",
    );
    assert_eq!(output.result, Ok(Reply::Ok));
    let full_info = FunctionInfo {
        name: "full".to_string(),
        description: Some("what it does".to_string()),
        flags: ScriptFlags::NO_WRITES.with(ScriptFlags::ALLOW_OOM),
    };
    let simple_info =
        FunctionInfo { name: "simple".to_string(), description: None, flags: ScriptFlags::default() };
    assert_eq!(output.functions, [full_info, simple_info]);
}

#[test]
fn load_errors_match_redis() {
    for (code, expected) in [
        ("", "ERR No functions registered"),
        ("x x", "ERR Error compiling function: user_function:2: '=' expected near 'x'"),
        ("redis.register_function()", "wrong number of arguments to redis.register_function"),
        ("redis.register_function(1, 2, 3)", "wrong number of arguments to redis.register_function"),
        (
            "redis.register_function('f')",
            "calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).",
        ),
        ("redis.register_function('f', 1)", "second argument to redis.register_function must be a function"),
        ("redis.register_function({}, 1)", "first argument to redis.register_function must be a string"),
        ("redis.register_function('a b', error)", "nonexistent global variable 'error'"),
        (
            "redis.register_function('a b', function() end)",
            "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long",
        ),
        (
            "for _ = 1, 2 do redis.register_function('f', function() end) end",
            "Function already exists in the library",
        ),
        (
            "redis.register_function{callback = function() end}",
            "redis.register_function must get a function name argument",
        ),
        (
            "redis.register_function{function_name = 'f'}",
            "redis.register_function must get a callback argument",
        ),
        (
            "redis.register_function{function_name = 'f', callback = 1}",
            "callback argument given to redis.register_function must be a function",
        ),
        (
            "redis.register_function{function_name = 'f', callback = function() end, flags = {'x'}}",
            "unknown flag given",
        ),
        (
            "redis.register_function{function_name = 'f', x = 1}",
            "unknown argument given to redis.register_function",
        ),
        ("redis.call('ping')", "attempted to access nonexistent global variable 'call'"),
        ("math.random()", "attempted to access nonexistent global variable 'math'"),
        ("x = 1", "Attempt to modify a readonly table"),
    ] {
        assert!(load_error(code).ends_with(expected), "{code}: {}", load_error(code));
    }
    assert_eq!(load("return 1").result, Err("ERR Missing library metadata".to_string()));
}

/// A library in which `f` succeeds, and each of the other functions fails in a different way.
const LIBRARY: &str = "#!lua name=lib
    local count = 0
    redis.register_function('f', function(keys, args)
        count = count + 1
        return {keys[1], args[1], count, redis.call('ping')}
    end)
    redis.register_function('bad', function() return redis.call('bad') end)
    redis.register_function('register_via_global', function() redis.register_function('x', function() end) end)
    local load_time_api = redis
    redis.register_function('register_via_local', function() load_time_api.register_function('x', function() end) end)
    redis.register_function('modify_api', function() load_time_api.math = math end)
    redis.register_function('read_global_keys', function() return KEYS end)";

/// Calls the function `name` of [`LIBRARY`] twice in one interpreter, checks that both calls give the same
/// result, and returns that result.
fn call(name: &str) -> Result<Reply, String> {
    let library = ScriptSource::new(LIBRARY.as_bytes());
    let call = ScriptCall {
        keys: vec![b"k".to_vec()],
        arguments: vec![b"a".to_vec()],
        ..ScriptCall::new(ScriptCode::Function { library, name: name.to_string() })
    };
    let handle_command = |command: Vec<Vec<u8>>| {
        if command == [b"bad"] { Reply::error("ERR bad") } else { Reply::simple("PONG") }
    };
    let output = run(interpreter(), call.clone(), handle_command);
    let second_output = run(output.interpreter.unwrap(), call, handle_command);
    assert_eq!(
        output.result, second_output.result,
        "the first call must leave no state that affects the second"
    );
    output.result
}

#[test]
fn a_function_receives_its_keys_and_arguments_and_can_call_commands() {
    let items = vec![Reply::text("k"), Reply::text("a"), Reply::Integer(1), Reply::simple("PONG")];
    assert_eq!(call("f"), Ok(Reply::Array(items)));
}

#[test]
fn a_failing_function_reports_its_name_and_the_cause() {
    assert_eq!(call("bad"), Err("ERR bad script: bad, on @user_function:7.".to_string()));
    assert!(call("nosuch").unwrap_err().starts_with("ERR Function not found"));
    assert!(
        call("register_via_global")
            .unwrap_err()
            .contains("attempt to call field 'register_function' (a nil value)")
    );
    assert!(call("register_via_local").unwrap_err().contains("can only be called on FUNCTION LOAD command"));
    assert!(call("modify_api").unwrap_err().contains("Attempt to modify a readonly table"));
    assert!(call("read_global_keys").unwrap_err().contains("nonexistent global variable 'KEYS'"));
}
