//! Tests of `redis.*`: how arguments, replies and errors are converted.

use gyre_protocol::Reply;

use crate::ACL_CHECK_COMMAND;
use crate::testing::{eval, eval_error, eval_string, eval_with_reply, interpreter, run, script};

#[test]
fn command_arguments_are_formatted_as_in_redis() {
    let mut calls = Vec::new();
    let text = "redis.call('x', KEYS[1], ARGV[1], 1, -2.0, 0.1, 1e20, 2^53, 12345678901234567, 'a\\0b')";
    run(interpreter(), script(text), |args| {
        calls.push(args);
        Reply::Ok
    });
    let args: Vec<_> = calls[0].iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect();
    let numbers = ["1", "-2", "0.10000000000000001", "1e+20", "9007199254740992", "12345678901234568"];
    assert_eq!(args[..3], ["x", "key", "argument"]);
    assert_eq!(args[3..9], numbers);
    assert_eq!(args[9], "a\0b");
}

#[test]
fn a_command_may_have_thousands_of_arguments() {
    let text =
        "local t = {} for i = 1, 7500 do t[i] = 'value' .. i end return redis.call('rpush', unpack(t))";
    let output = run(interpreter(), script(text), |args| Reply::count(args.len()));
    assert_eq!(output.result, Ok(Reply::Integer(7501)));
    let text = "local t = {} for i = 1, 7999 do t[i] = i end return redis.call('rpush', unpack(t))";
    let output = run(output.interpreter.unwrap(), script(text), |args| Reply::count(args.len()));
    assert_eq!(output.result, Ok(Reply::Integer(8000)));
}

#[test]
fn a_call_with_invalid_arguments_is_an_error() {
    for (call, expected) in [
        ("redis.call()", "ERR Please specify at least one argument for this redis lib call"),
        ("redis.call({})", "ERR Lua redis lib command arguments must be strings or integers"),
        ("redis.call('get', nil)", "ERR Lua redis lib command arguments must be strings or integers"),
    ] {
        assert_eq!(eval_error(&format!("return {call}")), expected);
        let pcall_result = eval(&format!("return {}", call.replace("call", "pcall")));
        assert_eq!(pcall_result, Ok(Reply::error(expected)));
    }
}

#[test]
fn command_errors_are_raised_by_redis_call_and_returned_by_redis_pcall() {
    let wrong_type = Reply::error("WRONGTYPE Operation against a key");
    let raised_error = eval_with_reply("local x = 1\nreturn redis.call('get')", &wrong_type).unwrap_err();
    let (text, location) = raised_error.split_once(" script: ").unwrap();
    assert_eq!(text, "WRONGTYPE Operation against a key");
    assert!(location.len() > 40 && location.ends_with(", on @user_script:2."), "{location}");
    assert_eq!(eval_with_reply("return redis.pcall('get')", &wrong_type), Ok(wrong_type.clone()));
    assert_eq!(
        eval_with_reply("local ok, text = pcall(redis.call, 'get') return text", &wrong_type),
        Ok(Reply::text("WRONGTYPE Operation against a key"))
    );
}

#[test]
fn replies_convert_to_lua_values_according_to_the_resp_version() {
    let text_one = || Reply::text("1");
    for (reply, resp2, resp3) in [
        (Reply::Ok, r#"{"ok":"OK"}"#, r#"{"ok":"OK"}"#),
        (Reply::Integer(-5), "-5", "-5"),
        (Reply::Null, "false", "null"),
        (Reply::NullArray, "false", "null"),
        (Reply::Array(vec![text_one(), Reply::Null, text_one()]), r#"["1",false,"1"]"#, r#"["1",null,"1"]"#),
        (Reply::Map(vec![(text_one(), Reply::Integer(2))]), r#"["1",2]"#, r#"{"map":{"1":2}}"#),
        (Reply::Set(vec![text_one()]), r#"["1"]"#, r#"{"set":{"1":true}}"#),
        (Reply::Double(1.5), r#""1.5""#, r#"{"double":1.5}"#),
        (Reply::Decimal(b"2.5".to_vec()), r#""2.5""#, r#"{"double":2.5}"#),
        (Reply::Boolean(true), "1", "true"),
        (Reply::BigNumber("12".to_string()), r#""12""#, r#"{"big_number":"12"}"#),
        (Reply::Pairs(vec![(text_one(), Reply::Double(1.0))]), r#"["1","1"]"#, r#"[["1",{"double":1}]]"#),
    ] {
        for (resp, expected) in [(2, resp2), (3, resp3)] {
            let text = format!("redis.setresp({resp}) return cjson.encode(redis.call('x'))");
            assert_eq!(eval_with_reply(&text, &reply), Ok(Reply::text(expected)), "{reply:?}");
        }
    }
    let verbatim = Reply::verbatim("abc");
    let read_fields_script =
        "redis.setresp(3) local v = redis.call('x').verbatim_string return v.format .. v.string";
    assert_eq!(eval_with_reply(read_fields_script, &verbatim), Ok(Reply::text("txtabc")));
}

#[test]
fn lua_values_convert_to_replies() {
    for (value, expected) in [
        ("3.99", Reply::Integer(3)),
        ("'text'", Reply::text("text")),
        ("true", Reply::Integer(1)),
        ("false", Reply::Null),
        ("nil", Reply::Null),
        ("function() end", Reply::Null),
        ("{1, 2, nil, 4}", Reply::Array(vec![Reply::Integer(1), Reply::Integer(2)])),
        ("{ok = 'OK'}", Reply::Ok),
        ("{ok = 'a\\nb'}", Reply::simple("a b")),
        ("{err = 'MY error'}", Reply::error("MY error")),
        ("{double = 3}", Reply::Double(3.0)),
        ("{big_number = '123'}", Reply::BigNumber("123".to_string())),
        ("{map = {a = 1}}", Reply::map([("a", Reply::Integer(1))])),
        ("{set = {a = true}}", Reply::Set(vec![Reply::text("a")])),
        ("{verbatim_string = {format = 'txt', string = 'a'}}", Reply::verbatim("a")),
        ("redis.status_reply('FINE')", Reply::simple("FINE")),
        ("redis.error_reply('MY_ERR text')", Reply::error("MY_ERR text")),
        ("redis.error_reply('text')", Reply::error("ERR text")),
    ] {
        assert_eq!(eval(&format!("return {value}")), Ok(expected), "{value}");
    }
    assert_eq!(
        eval("redis.setresp(3) return {true, false}"),
        Ok(Reply::Array(vec![Reply::Boolean(true), Reply::Boolean(false)]))
    );
}

#[test]
fn a_cyclic_table_converts_to_a_reply_of_bounded_depth() {
    let mut reply = eval("local a = {} local b = {a} a[1] = b return a").unwrap();
    let mut depth = 0;
    while let Reply::Array(mut items) = reply {
        depth += 1;
        reply = items.remove(0);
    }
    assert_eq!((depth, reply), (1000, Reply::error("ERR reached lua stack limit")));
}

#[test]
fn an_oversized_reply_is_rejected() {
    let too_large_error = Err("ERR the reply of the script is too large".to_string());
    assert_eq!(eval("local t = {} for i = 1, 60 do t = {t, t} end return t"), too_large_error);
    let message = eval("local s = ('x'):rep(1e8) return {s, s, s, s, s, s, s}").unwrap_err();
    assert!(message.contains("result of the script exceed 256 MiB"), "{message}");
}

#[test]
fn acl_checks_are_sent_to_the_server_as_a_pseudo_command() {
    let evaluate = |source: &str| {
        run(interpreter(), script(source), |args| match args[..] {
            [ref name, ref command] if name == ACL_CHECK_COMMAND && command == b"get" => Reply::Integer(1),
            [ref name, ref command, _] if name == ACL_CHECK_COMMAND && command == b"set" => Reply::Null,
            _ => Reply::error("ERR Invalid command"),
        })
        .result
    };
    let check_get_and_set = "return {redis.acl_check_cmd('get'), tostring(redis.acl_check_cmd('set', 1))}";
    assert_eq!(evaluate(check_get_and_set), Ok(Reply::Array(vec![Reply::Integer(1), Reply::bulk("false")])));
    assert!(evaluate("return redis.acl_check_cmd('foo')").unwrap_err().contains("ERR Invalid command"));
    assert!(
        evaluate("return redis.acl_check_cmd()")
            .unwrap_err()
            .contains("Please specify at least one argument")
    );
}

#[test]
fn redis_api_functions_that_call_no_command_behave_as_in_redis() {
    assert_eq!(
        eval_string("return redis.sha1hex('Pizza & Mandolino')"),
        "74822d82031af7493c20eefa13bd07ec4fada82f"
    );
    assert_eq!(eval_string("return redis.REDIS_VERSION .. ' ' .. redis.REDIS_VERSION_NUM"), "7.4.0 459776");
    assert_eq!(eval_string("return tostring(server == redis and redis.replicate_commands())"), "true");
    assert_eq!(eval_string("return tostring(redis.breakpoint())"), "false");
    assert_eq!(eval("redis.set_repl(redis.REPL_ALL) redis.debug('x')"), Ok(Reply::Null));
    for (call, expected) in [
        ("redis.setresp(4)", "ERR RESP version must be 2 or 3."),
        ("redis.setresp()", "ERR redis.setresp() requires one argument."),
        ("redis.log(1)", "ERR redis.log() requires two arguments or more."),
        ("redis.log('x', 'y')", "ERR First argument must be a number (log level)."),
        ("redis.log(4, 'y')", "ERR Invalid debug level."),
        ("redis.sha1hex()", "ERR wrong number of arguments"),
        (
            "redis.set_repl(4)",
            "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        ),
    ] {
        assert_eq!(eval_error(&format!("return {call}")), expected);
    }
}

#[test]
fn raised_errors_and_syntax_errors_are_formatted_as_in_redis() {
    for (failing_script, expected) in [
        ("error('text')", "ERR user_script:1: text"),
        ("error({err = 'MY text'})", "MY text"),
        ("error()", "ERR nil"),
        (
            "return nosuch",
            "ERR user_script:1: Script attempted to access nonexistent global variable 'nosuch'",
        ),
    ] {
        assert_eq!(eval_error(failing_script), expected);
    }
    assert_eq!(
        eval_error("x x"),
        "ERR Error compiling script (new function): user_script:1: '=' expected near 'x'"
    );
}
