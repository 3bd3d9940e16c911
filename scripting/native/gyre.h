/* Macros and functions that the patches in build/edits.rs use. The counters are shared with src/meter.rs. */

#ifndef gyre_h
#define gyre_h

#include <stddef.h>

#ifdef GYRE_ASSERTIONS
#include <assert.h>
#define lua_assert(condition) assert(condition)
#endif

/* Maximum number of arguments or results of one C function. */
#define GYRE_VALUES_MAX 8500
/*
 * A function name longer than this appears as "?" in error messages. The same limit applies to the `__mode`
 * string of a metatable, which makes a table weak. The garbage collector ignores a longer one, because
 * searching it would be slow.
 */
#define GYRE_NAME_BYTES_MAX 256
/*
 * If the heap exceeds the garbage collector's threshold by more than this (Lua calls the excess *debt*), the
 * next collection step does extra work in proportion to the whole excess.
 */
#define GYRE_LARGE_DEBT_BYTES 65536
/*
 * The tables that outlive a script, such as Lua's registry and the cache of compiled scripts, have at most
 * 2^GYRE_HOST_TABLE_BITS_MAX hash slots. A larger table therefore belongs to the running script. If the
 * script is stopped while such a table is being rehashed, it is safe to abandon the rehash, although the
 * table then loses entries.
 */
#define GYRE_HOST_TABLE_BITS_MAX 12

/*
 * The state of the interpreter that currently runs on this thread. It is thread-local because some of the
 * patched functions, such as Lua's table lookups, have no `lua_State` parameter. Must match `Counters` in
 * src/meter.rs.
 */
typedef struct gyre_Counters {
  ptrdiff_t instructions; /* VM instructions left until the next pause */
  ptrdiff_t work;         /* work units (a few nanoseconds each) left until the next pause */
  _Bool is_stopped;       /* whether the script must end: it was killed, or has run out of memory */
  _Bool is_protected;     /* whether a memory error may be raised now, because mlua would catch it */
  const void *meter;      /* the Rust `Meter` that enforces the limits; NULL while no interpreter runs */
  void (*pause)(const void *meter);
  _Bool (*reserve_heap)(const void *meter, size_t bytes);
} gyre_Counters;

extern __thread gyre_Counters gyre_counters __attribute__((tls_model("initial-exec")));

#define gyre_unlikely(condition) __builtin_expect(!!(condition), 0)

/*
 * Counts `units` of work, and pauses the script when its time slice is used up. The interpreter runs on a
 * native stack of its own. A pause only switches back to the thread's stack, and leaves the Lua state
 * untouched, so this macro is safe at any point.
 */
#define gyre_charge(units) (gyre_unlikely((gyre_counters.work -= (ptrdiff_t)(units)) < 0) ? gyre_pause() : (void)0)

#define gyre_must_stop() gyre_unlikely(gyre_counters.is_stopped && gyre_counters.is_protected)

/*
 * Like `gyre_charge`, but also raises an error if the script was stopped. Use it only where Lua can handle a
 * failed allocation, because the error is a memory error.
 */
#define gyre_check(L, units) (gyre_charge(units), gyre_must_stop() ? gyre_stop(L) : (void)0)

#define gyre_check_writable(L, table) \
  (gyre_unlikely((table)->is_frozen) ? luaG_runerror(L, "Attempt to modify a readonly table") : (void)0)

/*
 * A Rust function raises an error by returning two values: the error and a marker (`RAISE_MARKER` in
 * src/native.rs). This macro recognizes the marker.
 */
#define gyre_is_raise_marker(value) (ttislightuserdata(value) && pvalue(value) == (void *)1)

void gyre_pause(void) __attribute__((cold));
void gyre_tick(lua_State *L) __attribute__((cold));
void gyre_stop(lua_State *L) __attribute__((cold));
int gyre_reserve_heap(size_t bytes);
int gyre_compare(const char *left, size_t left_length, const char *right, size_t right_length);
size_t gyre_hash_tail(const char *text, size_t length, unsigned int *hash);
void gyre_unpack_range(lua_State *L, int *first, int *last);
int gyre_freeze(lua_State *L);
int gyre_overwrite(lua_State *L);

#endif
