//! Tests that scripts cannot modify shared state or reach unsafe functions.

use gyre_protocol::Reply;

use crate::testing::{eval, eval_error, eval_string, interpreter, run, script};

#[test]
fn globals_and_libraries_are_read_only() {
    for modifying_script in [
        "a = 10",
        "_G.a = 10",
        "redis = 1",
        "_G = {}",
        "redis.call = 1",
        "string.find = 1",
        "cjson.encode = 1",
        "cmsgpack.pack = 1",
        "bit.lshift = 1",
        "rawset(_G, 'a', 1)",
        "rawset(table, 'insert', 1)",
        "setmetatable(_G, {})",
        "setmetatable(math, nil)",
        "getmetatable(_G).__index = {}",
        "getmetatable(redis).__newindex = nil",
        // CVE-2025-46818: in unpatched Redis, a script can change the metatable of a basic type, which all
        // scripts share.
        "getmetatable('').__index = function() return 1 end",
        "getmetatable('').__add = function() return 1 end",
        "rawset(getmetatable(''), '__add', 1)",
        "setmetatable(getmetatable(''), {})",
    ] {
        assert!(
            eval_error(modifying_script).ends_with("Attempt to modify a readonly table"),
            "{modifying_script}: {}",
            eval_error(modifying_script)
        );
    }
}

#[test]
fn table_insert_cannot_modify_read_only_tables() {
    for modifying_script in
        ["table.insert(redis, 'x')", "table.insert(_G, 1, 'x')", "table.insert(getmetatable('').__index, 1)"]
    {
        let output = run(interpreter(), script(modifying_script), |_| Reply::Null);
        assert!(
            output.result.unwrap_err().contains("Attempt to modify a readonly table"),
            "{modifying_script}"
        );
        let read_back_script =
            "return tostring(rawget(redis, 1)) .. tostring(rawget(_G, 1)) .. tostring(rawget(string, 1))";
        let next_output = run(output.interpreter.unwrap(), script(read_back_script), |_| Reply::Null);
        assert_eq!(next_output.result, Ok(Reply::text("nilnilnil")));
    }
}

#[test]
fn every_table_that_scripts_share_is_read_only() {
    let visit_tables_script = "
        local visited, count = {[KEYS] = true, [ARGV] = true}, 0
        local function visit(value)
          if type(value) ~= 'table' or visited[value] then return end
          visited[value], count = true, count + 1
          assert(not pcall(rawset, value, 'x', 1) and not pcall(setmetatable, value, nil))
          visit(getmetatable(value))
          for _, field in next, value do visit(field) end
        end
        visit(_G) visit(getmetatable(''))
        return count";
    assert_eq!(eval(visit_tables_script), Ok(Reply::Integer(14)));
}

#[test]
fn only_the_globals_that_redis_provides_exist() {
    let list_globals_script = "
        local names = {}
        for name in pairs(_G) do names[#names + 1] = name end
        table.sort(names)
        return table.concat(names, ' ')";
    assert_eq!(
        eval_string(list_globals_script),
        "ARGV KEYS _G _VERSION assert bit cjson cmsgpack collectgarbage coroutine error gcinfo getmetatable ipairs load \
         loadstring math next os pairs pcall rawequal rawget rawset redis select server setmetatable string struct table \
         tonumber tostring type unpack xpcall"
    );
    assert_eq!(
        eval_string("local n = {} for name in pairs(os) do n[#n + 1] = name end return table.concat(n)"),
        "clock"
    );
}

#[test]
fn bytecode_is_rejected() {
    assert_eq!(
        eval_string("return select(2, loadstring(string.dump(function() end)))"),
        "attempt to load a binary chunk"
    );
    let load_from_reader_script = "
        local code, sent = string.dump(function() end), false
        return select(2, load(function() if not sent then sent = true return code end end))";
    assert_eq!(eval_string(load_from_reader_script), "attempt to load a binary chunk");
    assert!(eval_error("\u{1b}Lua").contains("attempt to load a binary chunk"));
}

#[test]
fn a_chunk_name_is_not_freed_during_parsing() {
    // CVE-2025-49844: in unpatched Lua, the garbage collector can free the chunk name (the source name in
    // error messages) while the parser still uses it. Besides patching that bug, Gyre ignores the name that a
    // script passes to `loadstring`, and uses a fixed name instead.
    assert_eq!(
        eval_string("return select(2, loadstring('error', 'a name'))"),
        "user_script:1: '=' expected near '<eof>'"
    );
    let text = "
        for i = 1, 2000 do
          local code = loadstring('local x = \"' .. ('y'):rep(i) .. '\" .. i return x', '@name' .. i)
          local _, message = loadstring('x x x ' .. i, '@name' .. i)
          assert(code and message:find('^user_script:1:'))
        end
        return 1";
    assert_eq!(eval(text), Ok(Reply::Integer(1)));
}

#[test]
fn unpack_rejects_a_range_with_too_many_results() {
    // CVE-2025-46817: in unpatched Lua, `unpack(list, from, to)` can overflow when it computes the number of
    // results, `to - from + 1`.
    for range in [
        "0, 2147483647",
        "-2147483648, 2147483647",
        "1, 8001",
        "-1, 2^31",
        "2^31, 5",
        "0/0, 5",
        "1, 1/0",
        "-1/0, 5",
    ] {
        let message = eval_error(&format!("return unpack({{}}, {range})"));
        assert_eq!(message, "ERR user_script:1: too many results to unpack", "{range}");
    }
    // The default end of the range is the table's length, which Lua finds by a binary search over the integer
    // keys. The following keys are chosen so that the search returns a length of nearly 2^31, although the
    // table has few entries.
    let first_key = (1_u32 << 13) - 1;
    let mut keys: Vec<u32> = (0..18).map(|shift| first_key << shift).collect();
    let (mut low, high) = (first_key << 17, first_key << 18);
    while high - low > 1 {
        low = low.midpoint(high);
        keys.push(low);
    }
    let fields: String = keys.iter().map(|key| format!("[{key}] = 1, ")).collect();
    let sparse_table_script = format!(
        "local function make(...) return {{{fields} ...}} end
         local function grow(n, ...) if n == 0 then return make(...) end return grow(n - 1, {} ...) end
         local t = grow(42) assert(#t == 2^31 - 2^18 - 1) return unpack(t, -2^18 - 7000)",
        "1, ".repeat(195)
    );
    assert_eq!(eval_error(&sparse_table_script), "ERR user_script:3: too many results to unpack");
    assert_eq!(
        eval_string("return table.concat({unpack({'a', 'b', 'c'}, 2)}) .. select('#', unpack({}, 1, 7000))"),
        "bc7000"
    );
}

#[test]
fn a_script_larger_than_16_mib_is_rejected() {
    // CVE-2025-46819: the 32-bit counters in Lua's lexer can overflow on a very large script.
    let oversized_script = format!("return '{}'", "x".repeat(16 << 20));
    assert!(eval_error(&oversized_script).ends_with("script too large"));
    assert_eq!(eval_string("return select(2, loadstring(('x'):rep(2^24 + 1)))"), "script too large");
    assert_eq!(
        eval_string("local s = (' '):rep(2^20) return select(2, load(function() return s end))"),
        "script too large"
    );
    let long_bracket_script = format!("return [{}[ x", "=".repeat(1 << 20));
    assert!(
        eval_error(&long_bracket_script).contains("unfinished long string"),
        "{}",
        &eval_error(&long_bracket_script)[..100]
    );
}
