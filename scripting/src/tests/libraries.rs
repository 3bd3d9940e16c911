//! Tests of `cjson`, `cmsgpack`, `struct`, `bit` and string patterns. The tests whose names end in
//! `match_redis` expect results that were recorded from Redis 7.0.15. The property tests at the end of the
//! file use random inputs.

use gyre_protocol::Reply;
use mlua::Lua;
use proptest::prelude::{Just, Strategy, any, prop_assert_eq, prop_oneof, proptest};

use crate::testing::{eval, eval_error, eval_string, interpreter, run, script};
use crate::{ScriptCall, ScriptCode, ScriptSource};

#[test]
fn results_match_redis() {
    for (value, expected) in [
        ("cjson.encode({1, 2, 3, {a = 1}})", r#"[1,2,3,{"a":1}]"#),
        (
            "cjson.encode({1.5, 1e20, 1/3, 2^53, 'a/b\"'})",
            r#"[1.5,1e+20,0.33333333333333,9.007199254741e+15,"a\/b\""]"#,
        ),
        ("cjson.encode({[1] = 1, [3] = 3, [4] = cjson.null})", "[1,null,3,null]"),
        ("cjson.encode({}) .. cjson.encode('\\1\\127')", r#"{}"\u0001\u007f""#),
        (r#"cjson.decode('{"a":"\\u00e9\\ud83d\\ude00"}').a"#, "é😀"),
        ("tostring(cjson.decode('[null]')[1] == cjson.null) .. cjson.decode('[0x1F]')[1]", "true31"),
        ("struct.pack('>I2hi4', 1, 2, 3):byte(1, -1) .. #struct.pack('!4 b i4 !8 b d', 1, 2, 3, 4)", "024"),
        ("table.concat({struct.unpack('bc0s', struct.pack('bc0s', 3, 'abc', 'def'))}, ' ')", "abc def 9"),
        (
            "table.concat({struct.unpack('>i3I3i16', struct.pack('>i3I3i16', -1, 200, -3))}, ' ')",
            "-1 200 -3 23",
        ),
        ("struct.size('!8 bhilfd') .. ''", "32"),
        ("bit.tohex(255) .. bit.tohex(-1, 4) .. bit.tohex(0xabcdef, -4)", "000000ffffffCDEF"),
        (
            "bit.band(255, 15, 3) .. bit.bnot(0) .. bit.arshift(-8, 1) .. bit.rol(0x12345678, 4)",
            "3-1-4591751041",
        ),
    ] {
        assert_eq!(eval_string(&format!("return {value}")), expected, "{value}");
    }
}

#[test]
fn errors_match_redis() {
    for (call, expected) in [
        ("cjson.encode(1/0)", "Cannot serialise number: must not be NaN or Inf"),
        ("cjson.encode(tostring)", "Cannot serialise function: type not supported"),
        ("cjson.encode({[1] = 1, [300] = 3})", "Cannot serialise table: excessively sparse array"),
        ("cjson.encode({[true] = 1})", "Cannot serialise boolean: table key must be a number or string"),
        ("cjson.decode('[1,2')", "Expected comma or array end but found T_END at character 5"),
        ("cjson.decode('{\"a\" 1}')", "Expected colon but found T_NUMBER at character 6"),
        ("cjson.decode('nul')", "Expected value but found invalid token at character 1"),
        ("cjson.decode('\"abc')", "Expected value but found unexpected end of string at character 5"),
        ("cjson.decode(('['):rep(1001))", "Found too many nested data structures (1001) at character 1001"),
        ("cmsgpack.pack()", "bad argument #0 to 'pack' (MessagePack pack needs input.)"),
        ("cmsgpack.unpack('\\220')", "Missing bytes in input."),
        ("cmsgpack.unpack('\\193')", "Bad data format in input."),
        ("struct.pack('i33', 1)", "integral size 33 is larger than limit of 32"),
        ("struct.pack('!3 i4', 1)", "alignment 3 is not a power of 2"),
        ("struct.unpack('i', 'abc')", "bad argument #2 to 'unpack' (data string too short)"),
        ("struct.size('s')", "bad argument #1 to 'size' (option 's' has no fixed size)"),
        ("bit.tobit('x')", "bad argument #1 to 'tobit' (number expected, got string)"),
    ] {
        assert_eq!(eval_error(&format!("return {call}")), format!("ERR user_script:1: {expected}"));
    }
}

#[test]
fn cjson_settings_are_reset_for_each_script() {
    let output =
        run(interpreter(), script("cjson.encode_number_precision(3) return cjson.encode(1.23456)"), |_| {
            Reply::Null
        });
    assert_eq!(output.result, Ok(Reply::text("1.23")));
    let next_output =
        run(output.interpreter.unwrap(), script("return cjson.encode(1.23456)"), |_| Reply::Null);
    assert_eq!(next_output.result, Ok(Reply::text("1.23456")));
}

/// Generates Lua expressions whose values both `cjson` and `cmsgpack` can encode and decode without loss.
fn values() -> impl Strategy<Value = String> {
    let leaf = prop_oneof![
        any::<i32>().prop_map(|number| number.to_string()),
        (-1000_i32..1000).prop_map(|number| format!("{}", f64::from(number) / 8.0)),
        "[ -~]{0,40}".prop_map(|text| format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))),
        Just("true".to_string()),
        Just("false".to_string()),
    ];
    leaf.prop_recursive(4, 40, 6, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 1..20)
                .prop_map(|items| format!("{{{}}}", items.join(","))),
            proptest::collection::vec(("[a-z]{1,8}", inner), 1..6).prop_map(|pairs| {
                let pairs: Vec<_> = pairs.iter().map(|(name, value)| format!("['{name}']={value}")).collect();
                format!("{{{}}}", pairs.join(","))
            }),
        ]
    })
}

/// The first part of a test script. It defines the function `same`, which compares two values recursively,
/// and ends with `local value = `, to which a test appends a Lua expression.
const COMPARISON_PRELUDE: &str = "
    local function same(a, b)
      if type(a) ~= 'table' or type(b) ~= 'table' then return a == b end
      for k, v in pairs(a) do if not same(v, b[k]) then return false end end
      for k in pairs(b) do if a[k] == nil then return false end end
      return true
    end
    local value = ";

proptest! {
    #[test]
    fn values_round_trip_through_cjson_and_cmsgpack(value in values()) {
        let text = format!(
            "{COMPARISON_PRELUDE}{value} return {{same(value, cjson.decode(cjson.encode(value))), same(value, cmsgpack.unpack(cmsgpack.pack(value)))}}"
        );
        prop_assert_eq!(eval(&text), Ok(Reply::Array(vec![Reply::Integer(1), Reply::Integer(1)])));
    }

    #[test]
    fn arbitrary_bytes_and_formats_never_crash_the_interpreter(bytes in proptest::collection::vec(any::<u8>(), 0..60), format in "[<>!0-9bBhHlLTfdsxci ]{0,12}") {
        let mut call = ScriptCall::new(ScriptCode::Script(ScriptSource::new(*b"
            pcall(cjson.decode, ARGV[1]) pcall(cmsgpack.unpack, ARGV[1]) pcall(struct.unpack, ARGV[2], ARGV[1])
            pcall(struct.pack, ARGV[2], 1, 2, 3, 4) pcall(struct.size, ARGV[2]) pcall(loadstring, ARGV[1])
            return 1")));
        call.arguments = vec![bytes, format.into_bytes()];
        prop_assert_eq!(run(interpreter(), call, |_| Reply::Null).result, Ok(Reply::Integer(1)));
    }

    #[test]
    fn string_patterns_give_the_same_results_as_in_standard_lua(subject in "[ab1 (]{0,12}", pattern in r"(\^)?(\(?(\[\^?[ab%d]{1,2}\]|%[adsw1fbx]|[ab1.(]|\(\))[*+?-]?\)?){0,4}\$?", replacement in "[a%01]{0,3}", init in -3_i32..5) {
        // The expected results come from running the same code outside the sandbox, with Lua's built-in
        // matcher. The code removes source locations from error messages, so that they can be compared.
        let code = "
            local subject, pattern, replacement, init = ...
            local out = {}
            local function add(...) for i = 1, select('#', ...) do out[#out + 1] = tostring((select(i, ...))):gsub('^.-:%d+: ', '') end out[#out + 1] = ';' end
            add(pcall(string.find, subject, pattern, init))
            add(pcall(string.match, subject, pattern, init))
            add(pcall(string.gsub, subject, pattern, replacement))
            add(pcall(string.gsub, subject, pattern, function(...) return table.concat({'<', ..., '>'}) end, 2))
            add(pcall(function() for a, b in string.gmatch(subject, pattern) do add(a, b) end end))
            return table.concat(out, ' ')";
        let expected: String = Lua::new().load(code).call((subject.as_str(), pattern.as_str(), replacement.as_str(), init)).unwrap();
        let sandboxed_script = format!("return (function(...) {code} end)(ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4]))");
        let mut call = ScriptCall::new(ScriptCode::Script(ScriptSource::new(sandboxed_script.as_bytes())));
        call.arguments = vec![subject.into_bytes(), pattern.into_bytes(), replacement.into_bytes(), init.to_string().into_bytes()];
        prop_assert_eq!(run(interpreter(), call, |_| Reply::Null).result, Ok(Reply::text(expected)));
    }
}
