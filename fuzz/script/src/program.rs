//! Turns the fuzzer's bytes into Lua source, in one of two ways. [`from_grammar`] follows a grammar, so its
//! programs always compile. [`from_tokens`] maps each byte to a token or character, so its programs rarely
//! compile.

/// Templates for calls to the functions of Lua's and Redis's libraries. Here and in the lists below, a `$`
/// followed by a capital letter is a placeholder (a nonterminal of the grammar). [`Generator`] defines what
/// each letter stands for.
#[rustfmt::skip]
const CALLS: &[&str] = &[
    "assert($E, $S)", "collectgarbage($S)", "error($E, $N)", "getmetatable($E)", "ipairs($T)($T, $N)", "load($F)",
    "loadstring($S)", "loadstring('return ' .. $S)()", "next($T, $E)", "next($T)", "pairs($T)", "pcall($F, $A)",
    "rawequal($E, $E)", "rawget($T, $E)", "rawset($T, $E, $E)", "select($N, $A)", "select('#', $A)",
    "setmetatable($T, $M)", "tonumber($S, $N)", "tonumber($S)", "tostring($E)", "unpack($T)", "unpack($T, $N)",
    "unpack($T, $N, $N)", "xpcall($F, $F)", "os.clock()", "($F)($A)", "($L)($A)", "spread($N, $F, $A)", "nest($N, $F)",
    "string.byte($S, $N, $N)", "string.char($A)", "string.dump($F)", "string.find($S, $P, $N)", "string.find($S, $P)",
    "string.find($S, $S, $N, true)", "string.format($S, $A)", "string.format('%q%5.2s%d%99.99f%c', $S, $S, $N, $N, $N)",
    "string.gmatch($S, $P)()", "string.gsub($S, $P, $S)", "string.gsub($S, $P, $F, $N)", "string.gsub($S, $P, $T)",
    "string.lower($S)", "string.upper($S)", "string.match($S, $P)", "string.rep($S, $N)", "string.reverse($S)",
    "string.sub($S, $N, $N)", "table.concat($T, $S)", "table.concat($T, $S, $N, $N)", "table.foreach($T, $F)",
    "table.foreachi($T, $F)", "table.getn($T)", "table.insert($T, $E)", "table.insert($T, $N, $E)", "table.maxn($T)",
    "table.remove($T, $N)", "table.setn($T, $N)", "table.sort($T)", "table.sort($T, $F)", "math.fmod($N, $N)",
    "math.ldexp($N, $N)", "math.frexp($N)", "math.max($A)", "math.random($N, $N)", "math.randomseed($N)",
    "coroutine.create($F)", "coroutine.resume(co, $A)", "coroutine.resume(coroutine.create($F), $A)",
    "coroutine.wrap($F)($A)", "coroutine.yield($A)", "coroutine.status(co)", "coroutine.running()", "bit.tohex($N, $N)",
    "bit.band($A)", "bit.rol($N, $N)", "struct.pack($K, $A)", "struct.unpack($K, $S, $N)", "struct.unpack($K, $S)",
    "struct.size($K)", "cjson.encode($E)", "cjson.decode($S)", "cjson.decode(cjson.encode($T))", "cjson.new().encode($T)",
    "cjson.encode_sparse_array($E, $N, $N)", "cjson.encode_max_depth($N)", "cjson.decode_max_depth($N)",
    "cjson.encode_number_precision($N)", "cjson.encode_invalid_numbers($E)", "cmsgpack.pack($A)", "cmsgpack.unpack($S)",
    "cmsgpack.unpack(cmsgpack.pack($A))", "cmsgpack.unpack_one($S, $N)", "cmsgpack.unpack_limit($S, $N, $N)",
    "redis.call($S, $A)", "redis.pcall($A)", "redis.sha1hex($E)", "redis.log(0, $A)", "redis.error_reply($S)",
    "redis.status_reply($S)", "redis.setresp(3)", "redis.acl_check_cmd($A)",
];

#[rustfmt::skip]
const STATEMENTS: &[&str] = &[
    "pcall(function(...) a = $C end, $A)", "pcall(function(...) a, b = $C end)", "pcall(function(...) $B end, $A)",
    "a = $E", "b = $E", "s = $S", "t = $T", "f = $F", "t[$N] = $E", "t[$S] = $E", "t[#t + 1] = $E", "co = coroutine.create($F)",
    "for i = 1, $N do n = i $B end", "for i = $N, $N, $N do n = i $B end", "for k, v in pairs($T) do a, b = k, v $B end",
    "while true do $B end", "if $E then $B else $B end", "do local a, s = $E, $S $B end", "do return $A end", "a = $C",
    "t = {t, t}", "s = s .. s", "repeat local x = $E f = function() return x end $B until $E",
];

#[rustfmt::skip]
const EXPRESSIONS: &[&str] = &[
    "a", "$N", "$S", "$T", "$F", "($C)", "b", "nil", "true", "false", "co", "cjson.null", "(...)", "($E == $E)", "($S < $S)",
    "($T <= $T)", "($E + $E)", "($E .. $E)", "($E and $E or $E)", "($T)[$E]", "(#$E)", "(- $E)", "(not $E)",
];

#[rustfmt::skip]
const NUMBERS: &[&str] = &[
    "1", "n", "0", "2", "3", "(-1)", "(-2)", "0.5", "16", "33", "100", "199", "255", "1000", "7999", "8001", "10001", "2^16",
    "2^20", "2^24", "(2^31 - 1)", "2^31", "(-2^31)", "(1 - 2^31)", "2^32", "2^53", "2^63", "(-2^63)", "1e308", "5e-324",
    "(1/0)", "(-1/0)", "(0/0)", "(#s)", "(#t)", "($N + $N)", "($N * $N)", "$D",
];

#[rustfmt::skip]
const STRINGS: &[&str] = &[
    "s", "''", "'a'", "$Q", "ARGV[1]", "($S .. $S)", "($S .. $N)", "($S):rep($N)", "($Q):rep(2^16)", "('x'):rep(2^20)", "$P", "$K",
    "'\\0'", "'\\255'", "'1'", "'0x'", "'%0%1'", "'%s'", "'%-+ #099.99g'", "'('", "'['", "'{\"a\":'", "'\"\\\\ud83d'", "'\\145'",
    "'\\221\\255\\255\\255\\255'", "'[=['", "' or a'", "'function() '", "'kv'", "tostring($E)",
];

#[rustfmt::skip]
const PATTERNS: &[&str] = &[
    "'.'", "$Q", "''", "'.*'", "'.-'", "'(.+)'", "'()'", "'%b()'", "'%f[%w]'", "'%1'", "'[^a-z%d]'", "'^'", "'$'", "'x?'", "'%'",
    "($P .. $P)", "($P):rep($N)", "('(' .. $P .. ')')", "('[' .. $S .. ']')",
];

const PACK_FORMATS: &[&str] = &[
    "'b'",
    "$Q",
    "'c0'",
    "'s'",
    "'>I3'",
    "'!8d'",
    "'i32'",
    "'x'",
    "'f'",
    "('c' .. $N)",
    "($K .. $K)",
    "($K):rep($N)",
];

#[rustfmt::skip]
const TABLES: &[&str] = &[
    "t", "{}", "{$A}", "{[$N] = $E, $A}", "{[$S] = $E}", "fill($N, $E)", "sparse()", "setmetatable({$A}, $M)", "_G", "string",
    "KEYS", "getmetatable('')", "{ok = $S}", "{err = $E}", "{map = $T}", "{set = $T}", "{double = $N}", "{big_number = $S}",
    "{verbatim_string = {format = $S, string = $S}}",
];

#[rustfmt::skip]
const METATABLES: &[&str] = &[
    "{__index = $F}", "{__index = $T}", "{__newindex = $F}", "{__newindex = $T}", "{__call = $F}", "{__concat = $F}",
    "{__tostring = $F}", "{__lt = f, __le = f, __eq = f}", "{__add = $F, __unm = f}", "{__mode = 'kv'}", "{__mode = $S}",
    "{__gc = $F}", "{__metatable = $E}", "$T",
];

const FUNCTIONS: &[&str] =
    &["f", "function(...) $B end", "function(...) return $C end", "function(a, b, ...) return $A end", "$L"];
const ARGUMENTS: &[&str] = &["$E", "$E, $A", "$N, $A", "$S, $A", "...", "$C", "unpack($T)"];
const BLOCKS: &[&str] = &["$X", "$X $B"];

/// The start of every program that [`from_grammar`] generates. It declares the variables that the lists above
/// use, and helper functions with which a few bytes of fuzzer input can build huge tables, long argument
/// lists and deeply nested calls. [`from_grammar`] replaces the placeholder `FIFTY` with a list of fifty
/// arguments.
const PRELUDE: &str = "local a, b, n, s, t = 1, 'b', 2, 'hello (world)', {3, 1, 2}
local function f(...) return ... end
local co = coroutine.create(function(...) while true do coroutine.yield(...) end end)
local function fill(count, value) local t = {} for i = 1, count do t[i] = value end return t end
local function sparse()
  local code = '' for i = 0, 30 do code = code .. '[2^' .. i .. '] = 1,' end
  return loadstring('return {' .. code .. '}')()
end
local function spread(count, f, ...) if count < 1 then return f(...) end return spread(count - 50, f, FIFTY ...) end
local function nest(depth, f) if depth < 1 then return f() end return select(2, pcall(nest, depth - 1, f)) end
";

/// At this nesting depth and deeper, a nonterminal always expands to its simplest alternative, so that the
/// recursion ends.
const DEPTH_MAX: usize = 12;

/// A program in which each byte of `input` selects an alternative of the grammar.
pub fn from_grammar(input: &[u8]) -> Vec<u8> {
    let mut generator = Generator { input, text: PRELUDE.replace("FIFTY", &"s, ".repeat(50)) };
    while !generator.input.is_empty() {
        generator.expand("$X;\n", 0);
    }
    generator.text.push_str("return {t, a}");
    generator.text.into_bytes()
}

struct Generator<'a> {
    input: &'a [u8],
    text: String,
}

impl Generator<'_> {
    fn next_byte(&mut self) -> u8 {
        self.input.split_off_first().copied().unwrap_or(0)
    }

    fn choose(&mut self, alternatives: &[&'static str]) -> &'static str {
        alternatives[usize::from(self.next_byte()) % alternatives.len()]
    }

    fn expand(&mut self, template: &str, depth: usize) {
        let mut characters = template.chars().peekable();
        while let Some(character) = characters.next() {
            match characters.next_if(|next| character == '$' && next.is_ascii_uppercase()) {
                Some(nonterminal) => self.nonterminal(nonterminal, depth),
                None => self.text.push(character),
            }
        }
    }

    fn nonterminal(&mut self, name: char, depth: usize) {
        // Whether the recursion must end here. If so, the first alternative is taken, which is the simplest.
        let must_end_recursion = depth >= DEPTH_MAX || self.input.is_empty();
        let alternatives = match name {
            'D' | 'Q' | 'L' => return self.append_terminal(name),
            'X' if must_end_recursion => &["a = a"],
            'A' => ARGUMENTS,
            'B' => BLOCKS,
            'C' => CALLS,
            'E' => EXPRESSIONS,
            'F' => FUNCTIONS,
            'K' => PACK_FORMATS,
            'M' => METATABLES,
            'N' => NUMBERS,
            'P' => PATTERNS,
            'S' => STRINGS,
            'T' => TABLES,
            'X' => STATEMENTS,
            _ => unreachable!("the grammar has no ${name}"),
        };
        let alternative = if must_end_recursion { alternatives[0] } else { self.choose(alternatives) };
        self.expand(alternative, depth + 1);
    }

    /// Appends a number (`$D`), a quoted string (`$Q`) or the name of a library function (`$L`), as
    /// determined by the next bytes of the input.
    fn append_terminal(&mut self, name: char) {
        let text = match name {
            'D' => self.next_byte().to_string(),
            'Q' => {
                let bytes: String =
                    (0..self.next_byte() % 16).map(|_| format!("\\{:03}", self.next_byte())).collect();
                format!("'{bytes}'")
            }
            _ => function_name(self.choose(CALLS)).to_string(),
        };
        self.text.push_str(&text);
    }
}

/// Extracts the function name from `call`, a template in [`CALLS`]. If the template does not start with a
/// name, returns `f`, a function that the [`PRELUDE`] defines.
fn function_name(call: &str) -> &str {
    call.split('(').next().filter(|name| !name.is_empty()).unwrap_or("f")
}

const TOKENS: &str = "and break do else elseif end false for function if in local nil not or repeat return then true until \
                      while ... .. == <= ~= [[ ]] --[=[ ]=] KEYS redis.register_function";

/// Copies `input` as Lua source, but replaces each byte above 127 with a keyword, an operator or the name of
/// a library function.
pub fn from_tokens(input: &[u8]) -> Vec<u8> {
    let mut tokens: Vec<&str> =
        TOKENS.split(' ').chain(CALLS.iter().map(|call| function_name(call))).collect();
    tokens.dedup();
    let mut text = Vec::new();
    for byte in input {
        match byte.checked_sub(128).and_then(|index| tokens.get(usize::from(index))) {
            Some(token) => text.extend([b" ", token.as_bytes(), b" "].concat()),
            None => text.push(*byte),
        }
    }
    text
}
