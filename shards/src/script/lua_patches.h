/* Changes to Lua 5.1. lua.h includes this file as LUA_USER_H. */

/*
 * The hook of steps.rs. Work that is not proportional to the number of instructions is reported below.
 * corelane_lua_spend may pause the script or raise an error; corelane_lua_charge does neither.
 */

void corelane_lua_charge(size_t steps);
void corelane_lua_spend(lua_State *L, size_t steps);
void corelane_lua_yield(size_t steps);

#define BYTES_PER_STEP 4
#define VALUES_PER_YIELD 1024

#if defined(lstring_c) || defined(lgc_c) || defined(lvm_c)

/* Lua's internal headers need these types, which lua.h declares after it has included this file. */
typedef LUA_NUMBER lua_Number;
typedef struct lua_Debug lua_Debug;
typedef void (*lua_Hook)(lua_State *L, lua_Debug *ar);

#endif

/*
 * Makes Lua hash all bytes of a string.
 *
 * Lua 5.1 hashes at most 32 bytes. Names that differ only in the other bytes share one bucket of the
 * string table, so creating n of them takes O(n^2) time.
 */

#if defined(lstring_c)

#include "lstring.h"

static TString *newlstr(lua_State *L, const char *str, size_t l, unsigned int h);

#define HASHED_BYTES_PER_YIELD 8192
#define mix(hash, byte) ((hash) ^ (((hash) << 5) + ((hash) >> 2) + (unsigned char)(byte)))

TString *luaS_newlstr(lua_State *L, const char *str, size_t len) {
  /* Each concatenation and each result of a library ends here, also if the string exists already. */
  corelane_lua_charge(20 + len / 2);

  /* Up to 31 bytes the result equals Lua's own, so tables keep their order of iteration. */
  unsigned int hash = (unsigned int)len;
  size_t i = len;
  for (; i > HASHED_BYTES_PER_YIELD; corelane_lua_yield(HASHED_BYTES_PER_YIELD / 2)) {
    for (size_t end = i - HASHED_BYTES_PER_YIELD; i > end; i--) {
      hash = mix(hash, str[i - 1]);
    }
  }
  for (; i > 0; i--) {
    hash = mix(hash, str[i - 1]);
  }
  global_State *state = G(L);
  GCObject *object = state->strt.hash[lmod(hash, state->strt.size)];
  for (; object != NULL; object = object->gch.next) {
    TString *known = rawgco2ts(object);
    if (known->tsv.hash == hash && known->tsv.len == len && memcmp(str, getstr(known), len) == 0) {
      if (isdead(state, object)) {
        changewhite(object); /* The collector has not freed it yet, so it can be used again. */
      }
      return known;
    }
  }
  return newlstr(L, str, len, hash);
}

/* Renames Lua's own definition, which follows in lstring.c. */
#define luaS_newlstr luaS_newlstr_unused

/* Yields while the string table is resized. Only luaS_resize uses gco2ts, once for each string. */

static TString *rehashed_string(GCObject *object) {
  if (object->ts.tsv.hash % VALUES_PER_YIELD == 0) {
    corelane_lua_yield(VALUES_PER_YIELD);
  }
  return &object->ts;
}

#undef gco2ts
#define gco2ts(object) (&rehashed_string(object)->tsv)

#endif

/*
 * Makes the collector's work proportional to the size of an allocation.
 *
 * Lua 5.1 takes one small step per allocation, however large. A loop over long strings then reaches
 * the memory limit with garbage alone.
 */

#if defined(lgc_c)

#include "lgc.h"
#include "lstate.h"

static void luaC_step_once(lua_State *L);

void luaC_step(lua_State *L) {
  global_State *state = G(L);
  do {
    corelane_lua_yield(500);
    luaC_step_once(L); /* A step raises the threshold only when the collector has caught up. */
  } while (state->gcstate != GCSpause && state->totalbytes >= state->GCthreshold);
}

/* Renames Lua's own definition, which follows in lgc.c. */
#define luaC_step luaC_step_once

/* Lua's full collection, with a yield point after each step. */

static l_mem singlestep(lua_State *L);
static void markroot(lua_State *L);

static void collect_until(lua_State *L, int phase) {
  while (G(L)->gcstate != phase) {
    corelane_lua_yield((size_t)singlestep(L) / 2);
  }
}

void luaC_fullgc(lua_State *L) {
  global_State *state = G(L);
  if (state->gcstate <= GCSpropagate) {
    /* Abandons the marking. The sweep makes all objects white again. */
    state->sweepstrgc = 0;
    state->sweepgc = &state->rootgc;
    state->gray = NULL;
    state->grayagain = NULL;
    state->weak = NULL;
    state->gcstate = GCSsweepstring;
  }
  collect_until(L, GCSfinalize);

  markroot(L);
  collect_until(L, GCSpause);
  state->GCthreshold = (state->estimate / 100) * state->gcpause;
}

#define luaC_fullgc luaC_fullgc_unused

/*
 * Yields while a table is marked, which Lua does in one step. The collector uses this macro for each
 * value that it marks. The value's address serves as a counter.
 */

#undef checkconsistency
#define checkconsistency(value) \
  ((size_t)(value) / sizeof(TValue) % VALUES_PER_YIELD ? (void)0 : corelane_lua_yield(VALUES_PER_YIELD))

/* The number of results that the caller of the running C function takes, or LUA_MULTRET. */
int corelane_lua_wanted_results(lua_State *L) {
  return L->ci->nresults;
}

#endif

/* Converts whole numbers to text without sprintf, which takes ten times as long for 'key:' .. n. */

#if defined(lvm_c)

static void format_number(char *text, LUA_NUMBER number) {
  /* Lua's format, %.14g, writes a sign for -0 and an exponent from 1e14 on. */
  if (!(number > 0 && number < 1e14) || (LUA_NUMBER)(long long)number != number) {
    corelane_lua_charge(40);
    lua_number2str(text, number);
    return;
  }
  char digits[14];
  int len = 0;
  for (long long rest = (long long)number; rest > 0; rest /= 10) {
    digits[len++] = (char)('0' + rest % 10);
  }
  while (len > 0) {
    *text++ = digits[--len];
  }
  *text = '\0';
}

#undef lua_number2str
#define lua_number2str format_number

/* Charges the comparison of two strings, whose lengths are ll and lr. */
#undef strcoll
#define strcoll(l, r) (corelane_lua_charge((ll < lr ? ll : lr) / 64), strcoll(l, r))

/* A call is one instruction, and takes the time of several. */
#include "ldo.h"
#define luaD_precall(L, function, results) (corelane_lua_charge(8), luaD_precall(L, function, results))

#endif

/* Charges the conversion of text to a number. */

#if defined(lobject_c)

#undef lua_str2number
#define lua_str2number(text, end) \
  (corelane_lua_charge(10 + strlen(text) / BYTES_PER_STEP), strtod(text, end))

#endif

/*
 * Charges the memory of tables and closures. The allocator could not: whether a string or the stack
 * needs memory depends on earlier scripts.
 */

#if defined(ltable_c) || defined(lfunc_c)

#include "lmem.h"

static void *charged_realloc(lua_State *L, void *block, size_t old_size, size_t size) {
  if (size > 0) {
    corelane_lua_charge(8 + size / 16);
  }
  return luaM_realloc_(L, block, old_size, size);
}

#define luaM_realloc_ charged_realloc

#endif

/* Each loop of the table library reads one element in a round, such as table.insert at -1e9. */

#if defined(ltablib_c)

LUA_API void lua_rawgeti(lua_State *L, int table, int n);

static void charged_rawgeti(lua_State *L, int table, int n) {
  /* Only a wrong position leads below 1, where each move rebuilds the hash part. End that early. */
  corelane_lua_spend(L, n < 1 ? 40 : 4);
  lua_rawgeti(L, table, n);
}

#define lua_rawgeti(L, table, n) charged_rawgeti(L, table, n)
#define lua_next(L, table) (corelane_lua_spend(L, 4), lua_next(L, table))

#endif

/* The string library fills buffers byte by byte, formats numbers, and returns many values at once. */

#if defined(lstrlib_c)

static void charge_formatted(int len) {
  corelane_lua_charge(30 + 2 * (size_t)len);
}

#define luaL_prepbuffer(buffer) \
  (corelane_lua_spend((buffer)->L, LUAL_BUFFERSIZE / BYTES_PER_STEP), luaL_prepbuffer(buffer))
#define luaL_pushresult(b) \
  (corelane_lua_charge(((b)->p - (b)->buffer) / BYTES_PER_STEP), luaL_pushresult(b))
#define luaL_checkstack(L, count, message) \
  (luaL_checkstack(L, count, message), corelane_lua_charge(count))
#undef sprintf
#define sprintf(...) charge_formatted(sprintf(__VA_ARGS__))

#endif

/*
 * Hides the cache of block_cache.rs from mlua, which manages the memory limit only while it sees its
 * own allocator. The lowest bit of the user data marks a cache, which begins with that allocator.
 */

#if defined(lapi_c)

struct inner_allocator {
  lua_Alloc function;
  void *data;
};

LUA_API lua_Alloc lua_getallocf_outer(lua_State *L, void **data);

LUA_API lua_Alloc lua_getallocf(lua_State *L, void **data) {
  struct inner_allocator found;
  found.function = lua_getallocf_outer(L, &found.data);
  if ((size_t)found.data & 1) {
    found = *(struct inner_allocator *)((char *)found.data - 1);
  }
  if (data != NULL) {
    *data = found.data;
  }
  return found.function;
}

/* Renames Lua's own definition, which follows in lapi.c. */
#define lua_getallocf lua_getallocf_outer

#endif
