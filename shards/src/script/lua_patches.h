/* Changes to Lua 5.1. lua.h includes this file as LUA_USER_H. */

#if defined(lstring_c) || defined(lgc_c)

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

TString *luaS_newlstr(lua_State *L, const char *str, size_t len) {
  /* Up to 31 bytes the result equals Lua's own, so tables keep their order of iteration. */
  unsigned int hash = (unsigned int)len;
  for (size_t i = len; i > 0; i--) {
    hash ^= (hash << 5) + (hash >> 2) + (unsigned char)str[i - 1];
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
    luaC_step_once(L); /* A step raises the threshold only when the collector has caught up. */
  } while (state->gcstate != GCSpause && state->totalbytes >= state->GCthreshold);
}

/* Renames Lua's own definition, which follows in lgc.c. */
#define luaC_step luaC_step_once

#endif

/* Converts whole numbers to text without sprintf, which takes ten times as long for 'key:' .. n. */

#if defined(lvm_c)

static void format_number(char *text, LUA_NUMBER number) {
  /* Lua's format, %.14g, writes a sign for -0 and an exponent from 1e14 on. */
  if (!(number > 0 && number < 1e14) || (LUA_NUMBER)(long long)number != number) {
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
