/* The functions that gyre.h declares. */

#include <limits.h>
#include <stdint.h>
#include <string.h>

#define LUA_CORE

#include "lua.h"

#include "lauxlib.h"
#include "ldo.h"
#include "lgc.h"
#include "lstate.h"
#include "ltable.h"

/*
 * Strings up to this length have the same hash as in Redis, so that `pairs` visits the keys of a table in the
 * same order as in Redis, provided that no key is longer.
 */
#define BYTEWISE_HASH_BYTES_MAX 64
/* The limit on the number of arguments plus the number of results of one `unpack` call, as in Redis. */
#define UNPACK_VALUES_MAX 8000

__thread gyre_Counters gyre_counters;

gyre_Counters *gyre_thread_counters(void) {
  return &gyre_counters;
}

/*
 * Pauses the script, so that other requests can run. If no interpreter is running, there is nothing to pause,
 * so this function only sets the instruction and work counters to their maximum, which prevents further
 * pauses.
 */
void gyre_pause(void) {
  if (gyre_counters.meter)
    gyre_counters.pause(gyre_counters.meter);
  else
    gyre_counters.instructions = gyre_counters.work = PTRDIFF_MAX;
}

/*
 * Runs when the instruction counter has dropped below zero. Pauses the script, or raises an error if the
 * script has been stopped (killed, or out of memory). In a stopped script the counter is not reset, so every
 * further instruction raises the error again. The script therefore cannot continue by catching the error with
 * `pcall`.
 */
void gyre_tick(lua_State *L) {
  if (!gyre_counters.is_stopped)
    gyre_pause();
  if (gyre_must_stop())
    gyre_stop(L);
}

/*
 * Aborts the script by raising a Lua memory error, because that kind of error allocates nothing and calls no
 * error handler. The Rust code later replaces the error's message with the reason why the script was stopped.
 */
void gyre_stop(lua_State *L) {
  luaD_throw(L, LUA_ERRMEM);
}

/*
 * Requests a higher heap limit after an allocation of `bytes` has failed. Returns whether the limit was
 * raised, in which case the caller retries the allocation.
 */
int gyre_reserve_heap(size_t bytes) {
  return gyre_counters.meter && gyre_counters.reserve_heap(gyre_counters.meter, bytes);
}

int gyre_compare(const char *left, size_t left_length, const char *right, size_t right_length) {
  size_t common = left_length < right_length ? left_length : right_length;
  int order = memcmp(left, right, common);
  gyre_charge(common / 32);
  return order ? order : (left_length > right_length) - (left_length < right_length);
}

/*
 * Mixes the end of a long string into `hash`, eight bytes at a time. Hashing the whole string byte by byte,
 * with Lua's own hash function, would take a millisecond per megabyte. Returns the length of the prefix that
 * Lua's hash function still has to process.
 */
size_t gyre_hash_tail(const char *text, size_t length, unsigned int *hash) {
  uint64_t state = *hash, word;
  gyre_charge(8 + length / 16);
  if (length <= BYTEWISE_HASH_BYTES_MAX)
    return length;
  for (; length >= sizeof word; length -= sizeof word) {
    memcpy(&word, text + length - sizeof word, sizeof word);
    state = ((state << 29 | state >> 35) ^ word) * 0x9e3779b97f4a7c15u;
  }
  state = (state ^ state >> 32) * 0x9e3779b97f4a7c15u;
  *hash = (unsigned int)(state >> 32);
  return length;
}

/*
 * Reads the first and last index from the arguments of `unpack`, and checks them before converting them to
 * `int`. The comparisons also reject NaN.
 */
void gyre_unpack_range(lua_State *L, int *first, int *last) {
  lua_Number from = luaL_optnumber(L, 2, 1);
  lua_Number to = luaL_opt(L, luaL_checknumber, 3, (lua_Number)lua_objlen(L, 1));
  int are_ints = from >= INT_MIN && from <= INT_MAX && to >= INT_MIN && to <= INT_MAX;
  if (!are_ints || to - from + lua_gettop(L) >= UNPACK_VALUES_MAX)
    luaL_error(L, "too many results to unpack");
  *first = (int)from;
  *last = (int)to;
}

/* freeze(table): makes the table permanently read-only, and returns it. Scripts cannot reach this function. */
int gyre_freeze(lua_State *L) {
  luaL_checktype(L, 1, LUA_TTABLE);
  lua_settop(L, 1);
  hvalue(L->base)->is_frozen = 1;
  return 1;
}

/*
 * overwrite(table, key, value): like `rawset`, but also writes to a table that `freeze` has made read-only.
 * Scripts cannot reach this function.
 */
int gyre_overwrite(lua_State *L) {
  Table *table;
  luaL_checktype(L, 1, LUA_TTABLE);
  lua_settop(L, 3);
  table = hvalue(L->base);
  setobj2t(L, luaH_set(L, table, L->base + 1), L->base + 2);
  luaC_barriert(L, table, L->base + 2);
  return 0;
}
