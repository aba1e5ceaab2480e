// What a script sees of Lua: the allowed globals, readonly, and guards around the functions of the library
// that a hostile script could misuse. See docs/internals/decisions/0020.

#define _GNU_SOURCE
#include "state.h"

#include <string.h>

// Scripts see only these and `_G`, so a function that a later library adds stays out.
static const char *const allowed_globals[] = {
    "_VERSION", "assert", "collectgarbage", "error", "gcinfo", "getmetatable", "ipairs", "load",
    "loadstring", "next", "pairs", "pcall", "rawequal", "rawget", "rawset", "select", "setmetatable",
    "tonumber", "tostring", "type", "unpack", "xpcall",
    "bit", "cjson", "cmsgpack", "coroutine", "math", "os", "redis", "string", "struct", "table",
};

// The library's matcher calls itself for each of these characters, and does not check its stack.
static const char nesting_characters[] = "?*+-()";
enum { NESTING_CHARACTERS_MAX = 1000 };

// A guard has the library's function as its upvalue. It calls that function without a frame of Lua's in
// between, so errors still name the script's line.
static int call_guarded(lua_State *L) { return lua_tocfunction(L, lua_upvalueindex(1))(L); }

// MARK: Readonly tables

// A script gets each shared table as a proxy: an empty table that reads from the real one and refuses
// writes. The registry maps each proxy to its real table, which no script ever holds.

static const char readonly[] = "Attempt to modify a readonly table";

// Pushes the table behind the proxy at the positive index `at`. 0: that is no proxy, and nothing is pushed.
static int push_real(lua_State *L, int at) {
    if (!lua_getmetatable(L, at)) return 0;
    lua_pop(L, 1);
    lua_pushvalue(L, at);
    lua_rawget(L, LUA_REGISTRYINDEX);
    // Only a table is a proxy. Strings are keys of the registry too.
    if (lua_istable(L, at) && !lua_isnil(L, -1)) return 1;
    lua_pop(L, 1);
    return 0;
}

int is_readonly(lua_State *L, int at) {
    if (!push_real(L, at)) return 0;
    lua_pop(L, 1);
    return 1;
}

static int refuse_assignment(lua_State *L) { return luaL_error(L, readonly); }

static int guard_write(lua_State *L) {
    if (!is_readonly(L, 1)) return call_guarded(L);
    lua_pushstring(L, readonly);
    return lua_error(L);
}

static int guard_read(lua_State *L) {
    if (push_real(L, 1)) lua_replace(L, 1);
    return call_guarded(L);
}

// Its upvalue is the guarded `next`.
static int global_pairs(lua_State *L) {
    luaL_checktype(L, 1, LUA_TTABLE);
    lua_pushvalue(L, lua_upvalueindex(1));
    lua_pushvalue(L, 1);
    lua_pushnil(L);
    return 3;
}

// Replaces the table on the top with a proxy. `getmetatable` of the proxy gives the value at `shown`.
static void make_proxy(lua_State *L, int shown) {
    int real = lua_gettop(L);
    lua_newtable(L);
    lua_createtable(L, 0, 3);
    lua_pushvalue(L, real);
    lua_setfield(L, -2, "__index");
    lua_pushcfunction(L, refuse_assignment);
    lua_setfield(L, -2, "__newindex");
    lua_pushvalue(L, shown);
    lua_setfield(L, -2, "__metatable");
    lua_setmetatable(L, -2);
    lua_pushvalue(L, -1);
    lua_pushvalue(L, real);
    lua_rawset(L, LUA_REGISTRYINDEX);
    lua_replace(L, real);
}

void push_real_globals(lua_State *L) {
    lua_pushvalue(L, LUA_GLOBALSINDEX);
    lua_rawget(L, LUA_REGISTRYINDEX);
}

static int missing_global(lua_State *L) {
    lua_settop(L, 2);
    const char *name = lua_tostring(L, 2);
    return luaL_error(
        L, "Script attempted to access nonexistent global variable '%s'", name ? name : "?");
}

// MARK: Loading

int load_text(lua_State *L, const char *text, size_t count, const char *name) {
    // Lua does not verify bytecode, so bytecode can read and write any memory.
    if (count > 0 && text[0] == LUA_SIGNATURE[0]) {
        lua_pushliteral(L, "bytecode is not accepted");
        return LUA_ERRSYNTAX;
    }
    return luaL_loadbuffer(L, text, count, name);
}

// Returns nil and the error on the top.
static int not_loaded(lua_State *L) {
    lua_pushnil(L);
    lua_pushvalue(L, -2);
    return 2;
}

static int global_loadstring(lua_State *L) {
    size_t count;
    const char *text = luaL_checklstring(L, 1, &count);
    return load_text(L, text, count, luaL_optstring(L, 2, text)) == 0 ? 1 : not_loaded(L);
}

// Reads the whole text before the parser starts. A reader that runs inside the parser can have the collector
// free the chunk's name (CVE-2025-49844).
static int global_load(lua_State *L) {
    luaL_checktype(L, 1, LUA_TFUNCTION);
    const char *name = luaL_optstring(L, 2, "=(load)");
    luaL_Buffer pieces;
    luaL_buffinit(L, &pieces);
    for (;;) {
        lua_pushvalue(L, 1);
        if (lua_pcall(L, 0, 1, 0) != 0) return not_loaded(L);
        if (lua_isnil(L, -1)) break;
        if (!lua_isstring(L, -1)) {
            lua_pushliteral(L, "reader function must return a string");
            return not_loaded(L);
        }
        if (lua_objlen(L, -1) == 0) break;
        luaL_addvalue(&pieces);
    }
    lua_pop(L, 1);
    luaL_pushresult(&pieces);
    size_t count;
    const char *text = lua_tolstring(L, -1, &count);
    return load_text(L, text, count, name) == 0 ? 1 : not_loaded(L);
}

// MARK: Lists and patterns

// The library counts the results in 32 bits, and then writes past its stack (CVE-2025-46817).
static int global_unpack(lua_State *L) {
    luaL_checktype(L, 1, LUA_TTABLE);
    int64_t first = luaL_optint(L, 2, 1);
    int64_t last = lua_isnoneornil(L, 3) ? (int)lua_objlen(L, 1) : luaL_checkint(L, 3);
    int64_t count = last < first ? 0 : last - first + 1;
    if (count > LUAI_MAXCSTACK || !lua_checkstack(L, (int)count)) {
        return luaL_error(L, "too many results to unpack");
    }
    for (int64_t i = first; i <= last; i++) lua_rawgeti(L, 1, (int)i);
    return (int)count;
}

static int guard_pattern(lua_State *L) {
    size_t count = 0;
    const char *pattern = lua_tolstring(L, 2, &count);
    if (count > NESTING_CHARACTERS_MAX) {
        int nesting = 0;
        // In Lua 5.1 a pattern ends at its first zero byte.
        for (; (pattern = strpbrk(pattern, nesting_characters)); pattern++) {
            if (++nesting > NESTING_CHARACTERS_MAX) return luaL_error(L, "pattern too complex");
        }
    }
    return call_guarded(L);
}

// The library's search for plain text takes quadratic time.
static int guard_find(lua_State *L) {
    size_t count, wanted_count;
    const char *text = luaL_checklstring(L, 1, &count);
    const char *wanted = luaL_checklstring(L, 2, &wanted_count);
    if (!lua_toboolean(L, 4) && strpbrk(wanted, "$%(*+-.?[^")) return guard_pattern(L);
    lua_Integer start = luaL_optinteger(L, 3, 1);
    if (start < 0) start += (lua_Integer)count + 1;
    size_t skipped = start < 1 ? 0 : (size_t)start > count ? count : (size_t)start - 1;
    const char *found = memmem(text + skipped, count - skipped, wanted, wanted_count);
    if (!found) {
        lua_pushnil(L);
        return 1;
    }
    lua_pushinteger(L, found - text + 1);
    lua_pushinteger(L, found - text + (lua_Integer)wanted_count);
    return 2;
}

// MARK: Putting it together

static const struct {
    const char *table, *name;
    lua_CFunction function;
} replacements[] = {
    {"_G", "load", global_load},
    {"_G", "loadstring", global_loadstring},
    {"_G", "unpack", global_unpack},
    {"_G", "next", guard_read},
    {"_G", "rawget", guard_read},
    {"_G", "rawset", guard_write},
    {"_G", "setmetatable", guard_write},
    {"table", "insert", guard_write},
    {"table", "remove", guard_write},
    {"table", "sort", guard_write},
    {"string", "find", guard_find},
    {"string", "gfind", guard_pattern},
    {"string", "gmatch", guard_pattern},
    {"string", "gsub", guard_pattern},
    {"string", "match", guard_pattern},
};

static void replace_functions(lua_State *L) {
    for (size_t i = 0; i < sizeof replacements / sizeof *replacements; i++) {
        lua_getglobal(L, replacements[i].table);
        lua_getfield(L, -1, replacements[i].name);
        lua_pushcclosure(L, replacements[i].function, 1);
        lua_setfield(L, -2, replacements[i].name);
        lua_pop(L, 1);
    }
    // The library's `pairs` keeps the library's `next`, which does not look behind a proxy.
    lua_getglobal(L, "next");
    lua_pushcclosure(L, global_pairs, 1);
    lua_setglobal(L, "pairs");
    lua_getglobal(L, "string");
    lua_pushnil(L);
    lua_setfield(L, -2, "dump");
    lua_pop(L, 1);
}

void close_sandbox(lua_State *L) {
    enum { SHOWN = 1, GLOBALS = 2 };
    lua_settop(L, 0);
    replace_functions(L);

    // The metatable that all proxies show: empty, and readonly too.
    lua_pushboolean(L, 0);
    lua_newtable(L);
    make_proxy(L, SHOWN);
    lua_replace(L, SHOWN);

    // No library holds a further table.
    lua_newtable(L);
    for (size_t i = 0; i < sizeof allowed_globals / sizeof *allowed_globals; i++) {
        lua_getglobal(L, allowed_globals[i]);
        if (lua_istable(L, -1)) make_proxy(L, SHOWN);
        lua_setfield(L, GLOBALS, allowed_globals[i]);
    }
    lua_newtable(L);
    lua_pushcfunction(L, missing_global);
    lua_setfield(L, -2, "__index");
    lua_setmetatable(L, GLOBALS);
    lua_pushvalue(L, GLOBALS);
    make_proxy(L, SHOWN);
    lua_pushvalue(L, -1);
    lua_setfield(L, GLOBALS, "_G");
    lua_replace(L, LUA_GLOBALSINDEX);

    // All strings have one metatable. Scripts see a readonly copy.
    lua_pushliteral(L, "");
    lua_getmetatable(L, -1);
    lua_newtable(L);
    lua_getfield(L, GLOBALS, "string");
    lua_setfield(L, -2, "__index");
    make_proxy(L, SHOWN);
    lua_setfield(L, -2, "__metatable");
    lua_settop(L, 0);
}
