// The table `redis` of scripts, and the values of Lua and RESP in each other's form.

#include "state.h"

// SHA1_Init and its like count as deprecated. Their successors take locks, which a script must not hold.
#define OPENSSL_SUPPRESS_DEPRECATED

#include <math.h>
#include <openssl/sha.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

// MARK: From RESP

struct reader {
    lua_State *L;
    const char *at, *end;
};

// The rest of a line; `at` is behind its end.
static const char *line(struct reader *r, size_t *count) {
    const char *start = r->at;
    const char *end = memchr(start, '\r', (size_t)(r->end - start));
    if (!end) end = r->end;
    *count = (size_t)(end - start);
    r->at = end + 2 > r->end ? r->end : end + 2;
    return start;
}

static const char *bulk(struct reader *r, long long count) {
    const char *start = r->at;
    if (count < 0 || count > r->end - start) luaL_error(r->L, "a reply that does not end");
    r->at = start + count + 2 > r->end ? r->end : start + count + 2;
    return start;
}

void push_error(lua_State *L, const char *text, size_t count) {
    lua_createtable(L, 0, 3);
    lua_pushlstring(L, text, count);
    lua_setfield(L, -2, "err");
}

static void push_value(struct reader *r) {
    lua_State *L = r->L;
    if (r->at >= r->end) {
        lua_pushnil(L);
        return;
    }
    luaL_checkstack(L, 5, "a reply that nests too deep");
    char kind = *r->at++;
    size_t count;
    const char *text = line(r, &count);
    switch (kind) {
    case '+':
        lua_createtable(L, 0, 1);
        lua_pushlstring(L, text, count);
        lua_setfield(L, -2, "ok");
        return;
    case '-': push_error(L, text, count); return;
    case ':': lua_pushnumber(L, (lua_Number)strtoll(text, NULL, 10)); return;
    case '_': lua_pushnil(L); return;
    case '#': lua_pushboolean(L, *text == 't'); return;
    case ',':
        lua_createtable(L, 0, 1);
        lua_pushnumber(L, strtod(text, NULL));
        lua_setfield(L, -2, "double");
        return;
    case '(':
        lua_createtable(L, 0, 1);
        lua_pushlstring(L, text, count);
        lua_setfield(L, -2, "big_number");
        return;
    }
    long long size = strtoll(text, NULL, 10);
    if (size < 0) {
        lua_pushboolean(L, 0);
        return;
    }
    switch (kind) {
    case '$': lua_pushlstring(L, bulk(r, size), (size_t)size); return;
    case '=':
        text = bulk(r, size);
        lua_createtable(L, 0, 1);
        lua_createtable(L, 0, 2);
        lua_pushlstring(L, text, size < 3 ? (size_t)size : 3);
        lua_setfield(L, -2, "format");
        lua_pushlstring(L, size < 4 ? text : text + 4, size < 4 ? 0 : (size_t)size - 4);
        lua_setfield(L, -2, "string");
        lua_setfield(L, -2, "verbatim_string");
        return;
    case '%':
    case '~':
        lua_createtable(L, 0, 1);
        lua_newtable(L);
        for (long long i = 0; i < size; i++) {
            push_value(r);
            if (kind == '%') push_value(r); else lua_pushboolean(L, 1);
            if (lua_isnil(L, -2)) lua_pop(L, 2); else lua_rawset(L, -3);
        }
        lua_setfield(L, -2, kind == '%' ? "map" : "set");
        return;
    case '|':
        for (long long i = 0; i < 2 * size; i++) {
            push_value(r);
            lua_pop(L, 1);
        }
        push_value(r);
        return;
    default:
        lua_createtable(L, size < 1 << 16 ? (int)size : 1 << 16, 0);
        for (long long i = 1; i <= size; i++) {
            push_value(r);
            lua_rawseti(L, -2, (int)i);
        }
    }
}

void push_reply(lua_State *L, const char *bytes, size_t count) {
    struct reader r = {L, bytes, bytes + count};
    push_value(&r);
}

// MARK: To RESP

static void add(lua_State *L, script *s, const void *bytes, size_t count) {
    // The text counts as memory of the script.
    if (s->out.count + count > s->used_max || !bytes_add(&s->out, bytes, count)) {
        luaL_error(L, "not enough memory");
    }
}

static size_t head_text(char kind, long long number, char text[32]) {
    text[0] = kind;
    size_t count = 1 + (size_t)integer_text(number, text + 1);
    memcpy(text + count, "\r\n", 2);
    return count + 2;
}

static void add_head(lua_State *L, script *s, char kind, long long number) {
    char text[32];
    add(L, s, text, head_text(kind, number, text));
}

static void add_bulk(lua_State *L, script *s, const char *text, size_t count) {
    add_head(L, s, '$', (long long)count);
    add(L, s, text, count);
    add(L, s, "\r\n", 2);
}

// A line of text, on which no other line can begin. A `kind` of 0 is none.
static void add_line(lua_State *L, script *s, char kind, const char *text, size_t count) {
    if (kind) add(L, s, &kind, 1);
    size_t start = s->out.count;
    add(L, s, text, count);
    for (size_t i = start; i < s->out.count; i++) {
        if (s->out.at[i] == '\r' || s->out.at[i] == '\n') s->out.at[i] = ' ';
    }
    add(L, s, "\r\n", 2);
}

// Whether the table on the top has a field of a type; the value is then on the top.
static int has_field(lua_State *L, const char *name, int type) {
    lua_pushstring(L, name);
    lua_rawget(L, -2);
    if (lua_type(L, -1) == type) return 1;
    lua_pop(L, 1);
    return 0;
}

// A head whose number is known once its elements are written: it gets space for ten digits.
static size_t begin_many(lua_State *L, script *s) {
    add(L, s, "             ", 13);
    return s->out.count;
}

static void end_many(script *s, size_t start, char kind, int count) {
    char head[32];
    size_t size = head_text(kind, count, head);
    char *to = s->out.at + start - 13;
    memmove(to + size, s->out.at + start, s->out.count - start);
    memcpy(to, head, size);
    s->out.count -= 13 - size;
    script_count_steps(s, (s->out.count - (start - 13)) / 256);
}

static void write_value(lua_State *L, script *s, int depth);

static void write_table(lua_State *L, script *s, int depth) {
    size_t count;
    const char *text;
    int is_3 = s->version == 3;
    if (has_field(L, "err", LUA_TSTRING)) {
        text = lua_tolstring(L, -1, &count);
        add_line(L, s, '-', text, count);
        lua_pop(L, 1);
        return;
    }
    if (has_field(L, "ok", LUA_TSTRING)) {
        text = lua_tolstring(L, -1, &count);
        add_line(L, s, '+', text, count);
        lua_pop(L, 1);
        return;
    }
    if (has_field(L, "double", LUA_TNUMBER)) {
        char digits[64];
        int size = number_text(lua_tonumber(L, -1), digits);
        if (is_3) add_line(L, s, ',', digits, (size_t)size);
        else add_bulk(L, s, digits, (size_t)size);
        lua_pop(L, 1);
        return;
    }
    if (has_field(L, "big_number", LUA_TSTRING)) {
        text = lua_tolstring(L, -1, &count);
        if (!is_3) add_head(L, s, '$', (long long)count);
        add_line(L, s, is_3 ? '(' : 0, text, count);
        lua_pop(L, 1);
        return;
    }
    if (has_field(L, "verbatim_string", LUA_TTABLE)) {
        if (has_field(L, "format", LUA_TSTRING)) {
            char format[4] = "txt";
            strncpy(format, lua_tostring(L, -1), 3);
            lua_pop(L, 1);
            if (has_field(L, "string", LUA_TSTRING)) {
                text = lua_tolstring(L, -1, &count);
                if (is_3) {
                    add_head(L, s, '=', (long long)count + 4);
                    add(L, s, format, 3);
                    add(L, s, ":", 1);
                    add(L, s, text, count);
                    add(L, s, "\r\n", 2);
                } else {
                    add_bulk(L, s, text, count);
                }
                lua_pop(L, 2);
                return;
            }
        }
        lua_pop(L, 1);
    }
    int is_map = has_field(L, "map", LUA_TTABLE);
    if (is_map || has_field(L, "set", LUA_TTABLE)) {
        size_t start = begin_many(L, s);
        int number = 0;
        lua_pushnil(L);
        while (lua_next(L, -2)) {
            lua_pushvalue(L, -2);
            write_value(L, s, depth + 1);
            if (is_map) write_value(L, s, depth + 1); else lua_pop(L, 1);
            number++;
        }
        char kind = is_3 ? (is_map ? '%' : '~') : '*';
        end_many(s, start, kind, is_map && !is_3 ? 2 * number : number);
        lua_pop(L, 1);
        return;
    }
    size_t start = begin_many(L, s);
    int number = 0;
    for (;;) {
        lua_rawgeti(L, -1, number + 1);
        if (lua_isnil(L, -1)) break;
        write_value(L, s, depth + 1);
        number++;
    }
    lua_pop(L, 1);
    end_many(s, start, '*', number);
}

// Writes the value on the top of the stack and takes it off.
static void write_value(lua_State *L, script *s, int depth) {
    size_t count;
    const char *text;
    script_count_steps(s, 1);
    if (depth > 1000 || !lua_checkstack(L, 6)) {
        static const char refusal[] = "ERR reached lua stack limit";
        add_line(L, s, '-', refusal, sizeof refusal - 1);
        lua_pop(L, 1);
        return;
    }
    switch (lua_type(L, -1)) {
    case LUA_TSTRING:
        text = lua_tolstring(L, -1, &count);
        add_bulk(L, s, text, count);
        break;
    case LUA_TBOOLEAN:
        if (s->reply_version == 3 && s->version == 3) {
            add(L, s, lua_toboolean(L, -1) ? "#t\r\n" : "#f\r\n", 4);
        } else if (lua_toboolean(L, -1)) {
            add(L, s, ":1\r\n", 4);
        } else if (s->reply_version == 3) {
            add(L, s, ":0\r\n", 4);
        } else if (s->version == 3) {
            add(L, s, "_\r\n", 3);
        } else {
            add(L, s, "$-1\r\n", 5);
        }
        break;
    case LUA_TNUMBER: {
        lua_Number number = lua_tonumber(L, -1);
        long long whole = number >= 9223372036854775807.0 || number != number ? INT64_MIN
            : number < -9223372036854775807.0 ? INT64_MIN : (long long)number;
        add_head(L, s, ':', whole);
        break;
    }
    case LUA_TTABLE: write_table(L, s, depth); break;
    default: add(L, s, s->version == 3 ? "_\r\n" : "$-1\r\n", s->version == 3 ? 3 : 5);
    }
    lua_pop(L, 1);
}

void write_reply(lua_State *L, script *s) { write_value(L, s, 0); }

// MARK: redis.call

static int fail(lua_State *L, int raises, const char *text) {
    push_error(L, text, strlen(text));
    return raises ? lua_error(L) : 1;
}

// Puts the arguments into `out`, packed as the node's commands are: the count of arguments, where each lies,
// and their bytes. NULL, or what is wrong with them.
static const char *pack(lua_State *L, script *s) {
    int count = lua_gettop(L);
    if (count == 0) return "ERR Please specify at least one argument for this redis lib call";
    // A C function has LUA_MINSTACK free slots above its arguments, however many those are.
    size_t all = 8 + (size_t)count * 8;
    for (int i = 1; i <= count; i++) {
        int type = lua_type(L, i);
        if (type == LUA_TNUMBER) {
            char text[64];
            lua_pushlstring(L, text, (size_t)number_text(lua_tonumber(L, i), text));
            lua_replace(L, i);
        } else if (type != LUA_TSTRING) {
            return "ERR Lua redis lib command arguments must be strings or integers";
        }
        all += lua_objlen(L, i);
    }
    all = (all + 7) & ~(size_t)7;
    s->out.count = 0;
    char *to = all <= s->used_max ? bytes_reserve(&s->out, all) : NULL;
    if (!to) luaL_error(L, "not enough memory");
    memset(to + all - 8, 0, 8);
    uint64_t argument_count = (uint64_t)count;
    memcpy(to, &argument_count, 8);
    uint32_t at = 8 + (uint32_t)count * 8;
    for (int i = 1; i <= count; i++) {
        size_t size;
        const char *text = lua_tolstring(L, i, &size);
        uint32_t range[2] = {at, (uint32_t)size};
        memcpy(to + 8 * (size_t)i, range, 8);
        memcpy(to + at, text, size);
        at += (uint32_t)size;
    }
    s->out.count = all;
    lua_settop(L, 0);
    return NULL;
}

// With `is_acl_check` the node only answers whether the command would be allowed.
static int command(lua_State *L, int raises, int is_acl_check) {
    script *s = script_of(L);
    if (s->is_registering) {
        return fail(L, 1, "ERR redis.call/pcall can only be called inside a script invocation");
    }
    const char *wrong = pack(L, s);
    if (wrong) return fail(L, raises, wrong);
    s->is_acl_check = is_acl_check;
    script_leave(s, SCRIPT_CALLS);
    int is_error = s->reply && *s->reply == '-';
    push_reply(L, s->reply ? s->reply : "", s->reply_count);
    s->reply = NULL;
    return is_error && raises ? lua_error(L) : 1;
}

static int redis_call(lua_State *L) { return command(L, 1, 0); }
static int redis_pcall(lua_State *L) { return command(L, 0, 0); }

static int redis_acl_check_cmd(lua_State *L) {
    command(L, 0, 1);
    if (lua_istable(L, -1)) return lua_error(L);
    lua_pushboolean(L, lua_tonumber(L, -1) != 0);
    return 1;
}

// What is wrong with the table of named arguments at 1, whose four values are at 3 to 6; NULL: nothing.
static const char *named_mistake(lua_State *L) {
    int unknown = 0;
    for (lua_pushnil(L); lua_next(L, 1); lua_pop(L, 1)) unknown++;
    for (int i = 3; i <= 6; i++) unknown -= !lua_isnil(L, i);
    if (unknown > 0) return "ERR unknown argument given to redis.register_function";
    if (lua_isnil(L, 3)) return "ERR redis.register_function must get a function name argument";
    if (lua_type(L, 3) != LUA_TSTRING) {
        return "ERR function_name argument given to redis.register_function must be a string";
    }
    if (lua_isnil(L, 4)) return "ERR redis.register_function must get a callback argument";
    if (!lua_isfunction(L, 4)) {
        return "ERR callback argument given to redis.register_function must be a function";
    }
    if (!lua_isnil(L, 5) && !lua_isstring(L, 5)) {
        return "ERR description argument given to redis.register_function must be a string";
    }
    if (!lua_isnil(L, 6) && !lua_istable(L, 6)) {
        return "ERR flags argument to redis.register_function must be a table representing function flags";
    }
    return NULL;
}

// Takes a name and a function, or a table with `function_name`, `callback`, `description` and `flags`. Keeps a
// list: name, description, flags, function.
static int redis_register_function(lua_State *L) {
    script *s = script_of(L);
    if (!s->is_registering) {
        return fail(
            L, 1, "ERR redis.register_function can only be called on FUNCTION LOAD command");
    }
    int count = lua_gettop(L);
    if (count < 1 || count > 2) {
        return fail(L, 1, "ERR wrong number of arguments to redis.register_function");
    }
    lua_settop(L, 2);
    if (count == 1) {
        if (!lua_istable(L, 1)) {
            return fail(
                L, 1,
                "ERR calling redis.register_function with a single argument is only applicable to "
                "Lua table (representing named arguments).");
        }
        lua_getfield(L, 1, "function_name");
        lua_getfield(L, 1, "callback");
        lua_getfield(L, 1, "description");
        lua_getfield(L, 1, "flags");
        const char *mistake = named_mistake(L);
        if (mistake) return fail(L, 1, mistake);
    } else {
        lua_pushvalue(L, 1);
        lua_pushvalue(L, 2);
        lua_pushnil(L);
        lua_pushnil(L);
    }
    if (lua_type(L, 3) != LUA_TSTRING) {
        return fail(L, 1, "ERR first argument to redis.register_function must be a string");
    }
    if (!lua_isfunction(L, 4)) {
        return fail(L, 1, "ERR second argument to redis.register_function must be a function");
    }
    size_t size;
    const char *name = lua_tolstring(L, 3, &size);
    for (size_t i = 0; i < size; i++) {
        char c = name[i];
        if (!((c >= '0' && c <= '9') || (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || c == '_')) {
            size = 0;
        }
    }
    if (size == 0) {
        return fail(
            L, 1,
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at "
            "least one character long");
    }
    lua_getfield(L, LUA_REGISTRYINDEX, "registered");
    lua_pushvalue(L, 3);
    lua_rawget(L, -2);
    if (!lua_isnil(L, -1)) return fail(L, 1, "ERR Function already exists in the library");
    lua_pop(L, 1);
    lua_pushvalue(L, 3);
    lua_createtable(L, 4, 0);
    lua_pushvalue(L, 3);
    lua_rawseti(L, -2, 1);
    if (lua_type(L, 5) == LUA_TSTRING) lua_pushvalue(L, 5); else lua_pushboolean(L, 0);
    lua_rawseti(L, -2, 2);
    if (lua_istable(L, 6)) lua_pushvalue(L, 6); else lua_newtable(L);
    lua_rawseti(L, -2, 3);
    lua_pushvalue(L, 4);
    lua_rawseti(L, -2, 4);
    lua_rawset(L, -3);
    return 0;
}

// MARK: The others

static int single_text(lua_State *L) {
    return lua_gettop(L) == 1 && lua_type(L, 1) == LUA_TSTRING;
}

static int redis_error_reply(lua_State *L) {
    if (!single_text(L)) return fail(L, 0, "ERR wrong number or type of arguments");
    size_t count;
    const char *text = lua_tolstring(L, 1, &count);
    if (count && *text == '-') text++, count--;
    while (count && (text[count - 1] == '\n' || text[count - 1] == '\r')) count--;
    // Without a space there is no code in front.
    if (!memchr(text, ' ', count)) {
        lua_pushliteral(L, "ERR ");
        lua_pushlstring(L, text, count);
        lua_concat(L, 2);
        text = lua_tolstring(L, -1, &count);
    }
    push_error(L, text, count);
    return 1;
}

static int redis_status_reply(lua_State *L) {
    if (!single_text(L)) return fail(L, 0, "ERR wrong number or type of arguments");
    lua_createtable(L, 0, 1);
    lua_pushvalue(L, 1);
    lua_setfield(L, -2, "ok");
    return 1;
}

static int redis_sha1hex(lua_State *L) {
    if (lua_gettop(L) != 1) return fail(L, 1, "ERR wrong number of arguments");
    size_t count = 0;
    const char *text = lua_tolstring(L, 1, &count);
    char digits[41];
    script_sha1(text ? text : "", count, digits);
    lua_pushstring(L, digits);
    return 1;
}

static int redis_log(lua_State *L) {
    int count = lua_gettop(L);
    if (count < 2) return fail(L, 1, "ERR redis.log() requires two arguments or more.");
    if (!lua_isnumber(L, 1)) {
        return fail(L, 1, "ERR First argument must be a number (log level).");
    }
    double level = lua_tonumber(L, 1);
    if (!(level >= 0 && level <= 3)) return fail(L, 1, "ERR Invalid log level.");
    // The text is dropped: a script could otherwise flood the node's output.
    return 0;
}

static int redis_setresp(lua_State *L) {
    if (lua_gettop(L) != 1) return fail(L, 1, "ERR redis.setresp() requires one argument.");
    lua_Number version = lua_tonumber(L, 1);
    if (version != 2 && version != 3) return fail(L, 1, "ERR RESP version must be 2 or 3.");
    script_of(L)->reply_version = (int)version;
    return 0;
}

static int redis_set_repl(lua_State *L) {
    if (lua_gettop(L) != 1) return fail(L, 1, "ERR redis.set_repl() requires one argument.");
    double flags = lua_tonumber(L, 1);
    if (!(flags >= 0 && flags <= 3)) {
        return fail(
            L, 1,
            "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.");
    }
    return 0;
}

static int redis_true(lua_State *L) {
    lua_pushboolean(L, 1);
    return 1;
}

static int redis_nothing(lua_State *L) {
    (void)L;
    return 0;
}

// Redis' own: an error is its text, whether it was raised as a text or as a table with `err`.
static int global_pcall(lua_State *L) {
    luaL_checkany(L, 1);
    int is_raised = lua_pcall(L, lua_gettop(L) - 1, LUA_MULTRET, 0) != 0;
    if (is_raised && lua_istable(L, -1)) {
        lua_pushliteral(L, "err");
        lua_rawget(L, -2);
        if (lua_isstring(L, -1)) lua_replace(L, -2); else lua_pop(L, 1);
    }
    luaL_checkstack(L, 1, "too many results");
    lua_pushboolean(L, !is_raised);
    lua_insert(L, 1);
    return lua_gettop(L);
}

// MARK: Chance and the collector

// The library's generator is rand(3), whose one state all scripts of all users would share.
static int math_random(lua_State *L) {
    int bounds = lua_gettop(L);
    if (bounds > 2) return luaL_error(L, "wrong number of arguments");
    double drawn = erand48(script_of(L)->random);
    if (bounds > 0) {
        double minimum = bounds == 2 ? luaL_checkint(L, 1) : 1;
        double choices = luaL_checkint(L, bounds) - minimum + 1;
        luaL_argcheck(L, choices >= 1, bounds, "interval is empty");
        drawn = minimum + floor(drawn * choices);
    }
    lua_pushnumber(L, drawn);
    return 1;
}

void seed_random(script *s, uint64_t seed) {
    // Mixed, so that neighbouring seeds give unrelated numbers.
    seed = (seed + 0x9E3779B97F4A7C15u) * 0xBF58476D1CE4E5B9u;
    seed ^= seed >> 31;
    memcpy(s->random, &seed, sizeof s->random);
}

static int math_randomseed(lua_State *L) {
    seed_random(script_of(L), (uint64_t)luaL_checkint(L, 1));
    return 0;
}

// The collector is everybody's: a script may ask it and call it, not stop it.
static int global_collectgarbage(lua_State *L) {
    static const char *const options[] = {
        "stop", "restart", "collect", "count", "step", "setpause", "setstepmul", NULL};
    int option = luaL_checkoption(L, 1, "collect", options);
    if (option == 3) {
        lua_pushnumber(L, lua_gc(L, LUA_GCCOUNT, 0) + lua_gc(L, LUA_GCCOUNTB, 0) / 1024.0);
        return 1;
    }
    if (option == 2) lua_gc(L, LUA_GCCOLLECT, 0);
    lua_pushnumber(L, 0);
    return 1;
}

static int os_clock(lua_State *L) {
    lua_pushnumber(L, (lua_Number)clock() / CLOCKS_PER_SEC);
    return 1;
}

static const luaL_Reg os_functions[] = {{"clock", os_clock}, {NULL, NULL}};

static const luaL_Reg functions[] = {
    {"call", redis_call},
    {"pcall", redis_pcall},
    {"error_reply", redis_error_reply},
    {"status_reply", redis_status_reply},
    {"sha1hex", redis_sha1hex},
    {"log", redis_log},
    {"setresp", redis_setresp},
    {"set_repl", redis_set_repl},
    {"replicate_commands", redis_true},
    {"acl_check_cmd", redis_acl_check_cmd},
    {"register_function", redis_register_function},
    {"breakpoint", redis_nothing},
    {"debug", redis_nothing},
    {NULL, NULL},
};

static const struct {
    const char *name;
    int value;
} numbers[] = {
    {"LOG_DEBUG", 0}, {"LOG_VERBOSE", 1}, {"LOG_NOTICE", 2}, {"LOG_WARNING", 3},
    {"REPL_NONE", 0}, {"REPL_AOF", 1}, {"REPL_SLAVE", 2}, {"REPL_REPLICA", 2}, {"REPL_ALL", 3},
    {"REDIS_VERSION_NUM", 0x00070400},
};

void open_redis(lua_State *L) {
    luaL_register(L, "redis", functions);
    for (size_t i = 0; i < sizeof numbers / sizeof *numbers; i++) {
        lua_pushinteger(L, numbers[i].value);
        lua_setfield(L, -2, numbers[i].name);
    }
    lua_pushliteral(L, "7.4.0");
    lua_setfield(L, -2, "REDIS_VERSION");
    lua_pop(L, 1);
    luaL_register(L, "os", os_functions);
    lua_pop(L, 1);
    lua_register(L, "pcall", global_pcall);
    lua_register(L, "collectgarbage", global_collectgarbage);
    lua_getglobal(L, "math");
    lua_pushcfunction(L, math_random);
    lua_setfield(L, -2, "random");
    lua_pushcfunction(L, math_randomseed);
    lua_setfield(L, -2, "randomseed");
    lua_pop(L, 1);
}

// MARK: SHA-1

void script_sha1(const void *bytes, size_t count, char digits[41]) {
    SHA_CTX context;
    unsigned char digest[SHA_DIGEST_LENGTH];
    SHA1_Init(&context);
    SHA1_Update(&context, bytes, count);
    SHA1_Final(digest, &context);
    for (int i = 0; i < 40; i++) digits[i] = "0123456789abcdef"[digest[i / 2] >> (i % 2 ? 0 : 4) & 15];
    digits[40] = 0;
}
