//! Gyre's edits to the C sources of Lua 5.1.5. The `gyre_*` macros and functions that the edits use are
//! declared in `native/gyre.h`.
//!
//! Most of the edits enforce time limits. `gyre_charge` counts units of work (one unit takes a few
//! nanoseconds), and pauses the script when its time slice is used up. `gyre_check` does the same, and also
//! raises an error if the script was *stopped*, that is, if it was killed or has run out of memory.

/// Replaces text in one source file. The build fails unless `find` occurs exactly `expected_matches` times.
pub(crate) struct Edit {
    pub(crate) file: &'static str,
    pub(crate) find: &'static str,
    /// The new text, in which `$0` stands for the text of `find`.
    pub(crate) replacement: &'static str,
    pub(crate) expected_matches: usize,
}

const fn edit(file: &'static str, find: &'static str, replacement: &'static str) -> Edit {
    Edit { file, find, replacement, expected_matches: 1 }
}

impl Edit {
    /// For an edit whose `find` text occurs more than once. All occurrences are replaced.
    const fn with_expected_matches(self, expected_matches: usize) -> Self {
        Self { expected_matches, ..self }
    }
}

#[rustfmt::skip]
pub(crate) const EDITS: &[Edit] = &[
    edit("lua.h", "typedef struct lua_State lua_State;", "$0\n#include \"gyre.h\""),

    // ---- Memory safety

    // CVE-2025-46817: the number of results of `unpack` can overflow an `int`.
    edit("lbaselib.c", "i = luaL_optint(L, 2, 1);\n  e = luaL_opt(L, luaL_checkint, 3, luaL_getn(L, 1));",
        "gyre_unpack_range(L, &i, &e);"),
    // CVE-2025-49844: the garbage collector can free the name of the code being compiled (the chunk name)
    // while the parser uses it. Keeping the name on the stack prevents that.
    edit("lparser.c", "luaX_setinput(L, &lexstate, z, luaS_new(L, name));",
        "setsvalue2s(L, L->top, luaS_new(L, name)); incr_top(L);
         luaX_setinput(L, &lexstate, z, rawtsvalue(L->top - 1));"),
    edit("lparser.c", "return funcstate.f;", "L->top--; $0"),
    // A Lua stack index of -10000 or less refers to the registry or an upvalue, not to the stack. mlua, the
    // Rust binding for Lua, reads arguments and results by negative index, so in a call with 10,000 or more
    // values it would read the registry or an upvalue by mistake. C functions may therefore take and return
    // at most `GYRE_VALUES_MAX` values. The limit on a C function's stack (`LUAI_MAXCSTACK`) is 500 slots
    // higher, which leaves room for mlua's own temporary values.
    edit("luaconf.h", "#define LUAI_MAXCSTACK\t8000", "#define LUAI_MAXCSTACK (GYRE_VALUES_MAX + 500)"),
    edit("ldo.c", "n = (*curr_func(L)->c.f)(L);",
        r#"if (L->top - L->base > GYRE_VALUES_MAX) luaG_runerror(L, "stack overflow (too many arguments)");
           $0
           if (n > GYRE_VALUES_MAX) luaG_runerror(L, "stack overflow (too many results)");"#),
    // Without this check, `pcall` and `xpcall` would push their boolean result beyond the end of their stack
    // frame if the called function has returned many values.
    edit("lbaselib.c", "lua_pushboolean(L, (status == 0));", r#"luaL_checkstack(L, 1, "too many results"); $0"#).with_expected_matches(2),
    // Never load bytecode: Lua does not verify it reliably, so crafted bytecode can escape the sandbox.
    edit("ldo.c", "((c == LUA_SIGNATURE[0]) ? luaU_undump : luaY_parser)", "luaY_parser"),
    // `lua_resume` creates the three error messages below outside of a protected call. If allocating one of
    // them failed, Lua would end the process. So the messages are created at startup and never garbage
    // collected, and `lua_resume` does not need to allocate them.
    edit("lstate.c", "luaS_fix(luaS_newliteral(L, MEMERRMSG));",
        r#"$0 luaS_fix(luaS_newliteral(L, "error in error handling"));
           luaS_fix(luaS_newliteral(L, "C stack overflow"));
           luaS_fix(luaS_newliteral(L, "cannot resume non-suspended coroutine"));"#),

    // ---- Read-only tables

    edit("lobject.h", "lu_byte lsizenode;", "lu_byte is_frozen; $0"),
    edit("ltable.c", "t->metatable = NULL;", "$0 t->is_frozen = 0;"),
    edit("lvm.c", "TValue *oldval = luaH_set(L, h, key);", "gyre_check_writable(L, h); $0"),
    edit("lapi.c", "setobj2t(L, luaH_set(L, hvalue(t), L->top-2), L->top-1);", "gyre_check_writable(L, hvalue(t)); $0"),
    edit("lapi.c", "setobj2t(L, luaH_setnum(L, hvalue(o), n), L->top-1);", "gyre_check_writable(L, hvalue(o)); $0"),
    edit("lapi.c", "hvalue(obj)->metatable = mt;", "gyre_check_writable(L, hvalue(obj)); $0"),
    edit("lbaselib.c", r#"{"assert", luaB_assert},"#, r#"$0 {"freeze", gyre_freeze}, {"overwrite", gyre_overwrite},"#),

    // ---- Errors raised by functions that are written in Rust

    // A Rust function raises an error by returning the error and a marker (see `src/native.rs`).
    edit("ldo.c", "if (n < 0)  /* yielding? */",
        "if (n == 2 && gyre_is_raise_marker(L->top - 1)) { L->top--; luaG_errormsg(L); }
         gyre_charge(n > 0 ? n : 0);\n$0"),
    // mlua copies the names of the functions on the stack into its errors. The memory limit does not apply to
    // those copies, because they are outside of the Lua heap. So a very long name is replaced with "?".
    edit("ldebug.c", "ar->namewhat = (ci) ? getfuncname(L, ci, &ar->name) : NULL;",
        r#"$0 if (ar->namewhat && strnlen(ar->name, GYRE_NAME_BYTES_MAX + 1) > GYRE_NAME_BYTES_MAX) ar->name = "?";"#),

    // ---- Memory limits

    edit("lmem.c", "block = (*g->frealloc)(g->ud, block, osize, nsize);",
        "gyre_charge(8 + nsize / 16);
         void *old = block;
         $0
         if (block == NULL && nsize > osize && gyre_reserve_heap(nsize - osize))
           block = (*g->frealloc)(g->ud, old, osize, nsize);"),
    // A garbage collector step does a fixed amount of work, so a script can turn large strings into garbage
    // much faster than they are collected, and reach its memory limit with garbage alone. With this edit, the
    // step that follows a large allocation does extra work in proportion to the size of that allocation.
    edit("lgc.c", "g->gcdept += g->totalbytes - g->GCthreshold;",
        "$0 if (g->totalbytes > g->GCthreshold + GYRE_LARGE_DEBT_BYTES) lim += 2 * (g->totalbytes - g->GCthreshold);"),

    // ---- Time limits: the virtual machine

    edit("lvm.c", "const Instruction i = *pc++;",
        "$0 if (gyre_unlikely(--gyre_counters.instructions < 0)) { L->savedpc = pc; gyre_tick(L); }"),
    edit("lvm.c", "if (ttisstring(obj) && luaO_str2d(", "if (ttisstring(obj)) gyre_charge(10 + tsvalue(obj)->len);\n$0"),
    edit("lvm.c", "lua_number2str(s, n);", "gyre_charge(50); $0"),
    // To compare two strings, Lua splits them at their NUL bytes and calls `strcoll` for each piece, which is
    // slow for strings with many NUL bytes. `gyre_compare` uses a single `memcmp`, which gives the same order
    // as `strcoll` in the C locale.
    edit("lvm.c", "size_t lr = rs->tsv.len;", "$0 return gyre_compare(l, ll, r, lr);"),
    edit("lvm.c", "if (b != 0) L->top = ra+b-1;", "$0 else gyre_charge(L->top - ra);"),
    edit("lvm.c", "Protect(luaD_checkstack(L, n));", "gyre_charge(n); $0"),
    // Before each call to a C function, check whether the script was stopped, unless the function is a
    // finalizer (Lua clears `allowhook` while a finalizer runs). Finalizers free Rust memory, so they must
    // run even in a stopped script.
    edit("ldo.c", "n = (*curr_func(L)->c.f)(L);", "if (L->allowhook) gyre_check(L, 20 + (L->top - L->base)); $0"),
    edit("lfunc.c", "pp = &p->next;", "gyre_charge(1); $0"),
    edit("ldebug.c", "for (pc = 0; pc < lastpc; pc++) {", "$0 gyre_charge(2);"),
    edit("ldebug.c", "ci > L->base_ci; ci--) {", "$0 gyre_charge(1);"),

    // ---- Time limits: strings and tables. A script can make hash lookups slow by causing many collisions.

    // Hash all bytes of a string. Unpatched Lua hashes only some bytes of a long string, so long strings
    // collide easily.
    edit("lstring.c", "size_t step = (l>>5)+1;", "size_t step = 1;"),
    edit("lstring.c", "for (l1=l; l1>=step; l1-=step)", "for (l1=gyre_hash_tail(str, l, &h); l1>=step; l1-=step)"),
    edit("lstring.c", "if (ts->tsv.len == l && (",
        "gyre_charge(ts->tsv.hash == h ? 4 + l / 32 : 4);\nif (ts->tsv.hash == h && ts->tsv.len == l && ("),
    edit("lstring.c", "p = next;", "$0 gyre_charge(10);"),
    edit("ltable.c", "else n = gnext(n);", "else { gyre_charge(1); n = gnext(n); }").with_expected_matches(4),
    edit("ltable.c", "othern = gnext(othern);", "{ gyre_charge(1); $0 }"),
    edit("ltable.c", "for (i++; i < t->sizearray; i++) {", "$0 gyre_charge(1);"),
    edit("ltable.c", "i < sizenode(t); i++) {", "$0 gyre_charge(1);"),
    edit("ltable.c", "while (!ttisnil(luaH_getnum(t, i))) i++;", "while (!ttisnil(luaH_getnum(t, i))) { gyre_charge(2); i++; }"),
    edit("ltable.c", "Node *nold = t->node;", "$0 gyre_charge(oldasize / 2);"),
    // Rehashing a table with colliding keys takes quadratic time, so the rehash of a large table (more than
    // 2^`GYRE_HOST_TABLE_BITS_MAX` buckets) is abandoned if the script was stopped. The table then loses
    // entries. That is harmless, because such a large table always belongs to the stopped script, and is
    // never used again.
    edit("ltable.c", "Node *old = nold+i;",
        "$0 gyre_charge(10);
         if (oldhsize > GYRE_HOST_TABLE_BITS_MAX && gyre_must_stop()) {
           luaM_freearray(L, nold, twoto(oldhsize), Node);
           gyre_stop(L);
         }"),

    // ---- Time limits: the garbage collector

    edit("lgc.c", "lua_assert(isgray(o));\n  gray2black(o);", "$0 gyre_charge(10);"),
    edit("lgc.c", "markvalue(g, &h->array[i]);", "{ gyre_charge(2); $0 }"),
    edit("lgc.c", "Node *n = gnode(h, i);", "$0 gyre_charge(4);").with_expected_matches(2),
    edit("lgc.c", "TValue *o = &h->array[i];", "$0 gyre_charge(2);"),
    edit("lgc.c", "lim = l->top;", "$0 gyre_charge(l->stacksize);"),
    edit("lgc.c", "count-- > 0) {", "$0 gyre_charge(4);"),
    edit("lgc.c", "mode && ttisstring(mode)", "$0 && tsvalue(mode)->len <= GYRE_NAME_BYTES_MAX"),

    // ---- Time limits: the compiler

    edit("llex.c", "ls->lastline = ls->linenumber;", "gyre_check(ls->L, 20); $0"),
    edit("llex.c", "b->buffer[b->n++] = cast(char, c);", "gyre_charge(1); $0"),
    edit("lcode.c", "int offset = GETARG_sBx(fs->f->code[pc]);", "gyre_charge(1); $0"),
    edit("lparser.c", "for (i=fs->nactvar-1; i >= 0; i--) {", "gyre_charge(1 + fs->nactvar); $0"),

    // ---- Time limits: the libraries. Pattern matching and `string.rep` are reimplemented in Rust.

    edit("lauxlib.c", "LUALIB_API char *luaL_prepbuffer (luaL_Buffer *B) {", "$0 gyre_check(B->L, LUAL_BUFFERSIZE);"),
    // Before each conversion of an argument to a number, check whether the script was stopped, because a call
    // can have thousands of arguments, and each can be a long string of digits that is slow to parse.
    edit("lauxlib.c", "lua_Number d = lua_tonumber(L, narg);", "gyre_check(L, 1); $0"),
    edit("lauxlib.c", "lua_Integer d = lua_tointeger(L, narg);", "gyre_check(L, 1); $0"),
    edit("lbaselib.c", "n = strtoul(s1, &s2, base);", "gyre_check(L, lua_objlen(L, 1)); $0"),
    edit("lstrlib.c", "strfrmt = scanformat(L, strfrmt, form);", "gyre_check(L, 100); $0"),
    edit("ltablib.c", "for (i=1; i <= n; i++) {", "$0 gyre_check(L, 4);"),
    edit("ltablib.c", "while (lua_next(L, 1)) {", "$0 gyre_check(L, 4);").with_expected_matches(2),
    edit("ltablib.c", "for (i = e; i > pos; i--) {", "$0 gyre_check(L, 4);"),
    edit("ltablib.c", "for ( ;pos<e; pos++) {", "$0 gyre_check(L, 4);"),
    edit("ltablib.c", "luaL_Buffer *b, int i) {", "$0 gyre_check(L, 8);"),
    edit("ltablib.c", "static int sort_comp (lua_State *L, int a, int b) {", "$0 gyre_check(L, 8);"),
];
