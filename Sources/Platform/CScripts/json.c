// The table `cjson` of scripts: JSON from values of Lua, and back.

#include "state.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void add(lua_State *L, script *s, const void *bytes, size_t count) {
    struct bytes *b = &s->scratch;
    if (b->count + count > s->used_max || !bytes_add(b, bytes, count)) {
        luaL_error(L, "not enough memory");
    }
}

// MARK: To JSON

static void refuse(lua_State *L, int at, const char *why) {
    luaL_error(L, "Cannot serialise %s: %s", luaL_typename(L, at), why);
}

static void add_text(lua_State *L, script *s, const char *text, size_t count) {
    add(L, s, "\"", 1);
    size_t plain = 0;
    for (size_t i = 0; i < count; i++) {
        unsigned char c = (unsigned char)text[i];
        char escape[8];
        int size = 2;
        switch (c) {
        case '"': memcpy(escape, "\\\"", 2); break;
        case '\\': memcpy(escape, "\\\\", 2); break;
        case '/': memcpy(escape, "\\/", 2); break;
        case '\b': memcpy(escape, "\\b", 2); break;
        case '\f': memcpy(escape, "\\f", 2); break;
        case '\n': memcpy(escape, "\\n", 2); break;
        case '\r': memcpy(escape, "\\r", 2); break;
        case '\t': memcpy(escape, "\\t", 2); break;
        default:
            if (c >= 0x20 && c != 0x7F) continue;
            size = snprintf(escape, sizeof escape, "\\u%04x", c);
        }
        add(L, s, text + plain, i - plain);
        add(L, s, escape, (size_t)size);
        script_count_steps(s, 1);
        plain = i + 1;
    }
    add(L, s, text + plain, count - plain);
    script_count_steps(s, count / 256);
    add(L, s, "\"", 1);
}

static void add_number(lua_State *L, script *s, int at) {
    lua_Number number = lua_tonumber(L, at);
    if (isnan(number) || isinf(number)) {
        if (s->json.invalid_numbers == 0) refuse(L, at, "must not be NaN or Inf");
        if (s->json.invalid_numbers == 2) {
            add(L, s, "null", 4);
            return;
        }
        if (isnan(number)) {
            add(L, s, "nan", 3);
            return;
        }
    }
    char text[64];
    add(L, s, text, (size_t)snprintf(text, sizeof text, "%.*g", s->json.precision, number));
}

// Whether every key of the table on the top of the stack is 1, 2, 3 or a later index.
static int has_only_indexes(lua_State *L, double *highest, double *count) {
    for (lua_pushnil(L); lua_next(L, -2); lua_pop(L, 1)) {
        double key = lua_type(L, -2) == LUA_TNUMBER ? lua_tonumber(L, -2) : 0;
        if (key < 1 || key != trunc(key)) {
            lua_pop(L, 2);
            return 0;
        }
        *highest = key > *highest ? key : *highest;
        ++*count;
    }
    return 1;
}

// The length of the array on the top of the stack; -1: it is an object.
static int array_length(lua_State *L, script *s) {
    double highest = 0, count = 0;
    if (!has_only_indexes(L, &highest, &count)) return -1;
    double allowed = s->json.sparse_ratio > 0 ? count * s->json.sparse_ratio : INT32_MAX;
    if (highest < INT32_MAX && (highest <= allowed || highest <= s->json.sparse_safe)) return (int)highest;
    if (!s->json.sparse_converts) refuse(L, -1, "excessively sparse array");
    return -1;
}

static void add_value(lua_State *L, script *s, int depth) {
    size_t count;
    const char *text;
    script_count_steps(s, 1);
    switch (lua_type(L, -1)) {
    case LUA_TSTRING:
        text = lua_tolstring(L, -1, &count);
        add_text(L, s, text, count);
        return;
    case LUA_TNUMBER: add_number(L, s, -1); return;
    case LUA_TBOOLEAN:
        if (lua_toboolean(L, -1)) add(L, s, "true", 4); else add(L, s, "false", 5);
        return;
    case LUA_TNIL: add(L, s, "null", 4); return;
    case LUA_TLIGHTUSERDATA:
        if (lua_touserdata(L, -1)) refuse(L, -1, "type not supported");
        add(L, s, "null", 4);
        return;
    case LUA_TTABLE: break;
    default: refuse(L, -1, "type not supported");
    }
    if (++depth > s->json.encode_depth || !lua_checkstack(L, 4)) {
        luaL_error(L, "Cannot serialise, excessive nesting (%d)", depth);
    }
    script_check_time(s);
    int length = array_length(L, s);
    if (length > 0) {
        for (int i = 1; i <= length; i++) {
            add(L, s, i == 1 ? "[" : ",", 1);
            lua_rawgeti(L, -1, i);
            add_value(L, s, depth);
            lua_pop(L, 1);
        }
        add(L, s, "]", 1);
        return;
    }
    int is_first = 1;
    add(L, s, "{", 1);
    lua_pushnil(L);
    while (lua_next(L, -2)) {
        if (!is_first) add(L, s, ",", 1);
        is_first = 0;
        if (lua_type(L, -2) == LUA_TNUMBER) {
            add(L, s, "\"", 1);
            add_number(L, s, -2);
            add(L, s, "\"", 1);
        } else if (lua_type(L, -2) == LUA_TSTRING) {
            text = lua_tolstring(L, -2, &count);
            add_text(L, s, text, count);
        } else {
            refuse(L, -2, "table key must be a number or string");
        }
        add(L, s, ":", 1);
        add_value(L, s, depth);
        lua_pop(L, 1);
    }
    add(L, s, "}", 1);
}

static int encode(lua_State *L) {
    script *s = script_of(L);
    luaL_argcheck(L, lua_gettop(L) == 1, 1, "expected 1 argument");
    s->scratch.count = 0;
    add_value(L, s, 0);
    lua_pushlstring(L, s->scratch.at, s->scratch.count);
    bytes_clear(&s->scratch);
    return 1;
}

// MARK: From JSON

struct text {
    lua_State *L;
    script *s;
    const char *start, *at, *end;
    int depth;
};

static void skip_space(struct text *t) {
    while (t->at < t->end && (*t->at == ' ' || *t->at == '\t' || *t->at == '\n' || *t->at == '\r')) {
        t->at++;
    }
}

static int fail_at(struct text *t, const char *expected, const char *found, const char *at) {
    return luaL_error(
        t->L, "Expected %s but found %s at character %d", expected, found, (int)(at - t->start) + 1);
}

// What is at this position, as an error names it.
static int unexpected(struct text *t, const char *expected) {
    const char *found = "invalid token";
    if (t->at >= t->end) {
        found = "T_END";
    } else {
        switch (*t->at) {
        case '{': found = "T_OBJ_BEGIN"; break;
        case '}': found = "T_OBJ_END"; break;
        case '[': found = "T_ARR_BEGIN"; break;
        case ']': found = "T_ARR_END"; break;
        case ':': found = "T_COLON"; break;
        case ',': found = "T_COMMA"; break;
        case '"': found = "T_STRING"; break;
        case '-': case '0': case '1': case '2': case '3': case '4':
        case '5': case '6': case '7': case '8': case '9': found = "T_NUMBER"; break;
        case 't': case 'f': found = "T_BOOLEAN"; break;
        case 'n': found = "T_NULL"; break;
        }
    }
    return fail_at(t, expected, found, t->at);
}

static int hex4(const char *at, const char *end) {
    if (end - at < 4) return -1;
    int value = 0;
    for (int i = 0; i < 4; i++) {
        char c = at[i];
        int digit = c >= '0' && c <= '9' ? c - '0'
            : c >= 'a' && c <= 'f' ? c - 'a' + 10
            : c >= 'A' && c <= 'F' ? c - 'A' + 10 : -1;
        if (digit < 0) return -1;
        value = value * 16 + digit;
    }
    return value;
}

// Adds a character as UTF-8.
static void add_character(struct text *t, int c) {
    char out[4];
    size_t size;
    if (c < 0x80) {
        out[0] = (char)c;
        size = 1;
    } else if (c < 0x800) {
        out[0] = (char)(0xC0 | c >> 6);
        out[1] = (char)(0x80 | (c & 0x3F));
        size = 2;
    } else if (c < 0x10000) {
        out[0] = (char)(0xE0 | c >> 12);
        out[1] = (char)(0x80 | (c >> 6 & 0x3F));
        out[2] = (char)(0x80 | (c & 0x3F));
        size = 3;
    } else {
        out[0] = (char)(0xF0 | c >> 18);
        out[1] = (char)(0x80 | (c >> 12 & 0x3F));
        out[2] = (char)(0x80 | (c >> 6 & 0x3F));
        out[3] = (char)(0x80 | (c & 0x3F));
        size = 4;
    }
    add(t->L, t->s, out, size);
}

// The text behind an opening quote.
static void push_text(struct text *t, const char *expected) {
    t->at++;
    t->s->scratch.count = 0;
    const char *plain = t->at;
    for (;;) {
        if (t->at >= t->end) fail_at(t, expected, "unexpected end of string", t->at);
        char c = *t->at;
        if (c == '"') break;
        if (c != '\\') {
            t->at++;
            continue;
        }
        add(t->L, t->s, plain, (size_t)(t->at - plain));
        const char *escape = t->at++;
        char kind = t->at < t->end ? *t->at++ : 0;
        switch (kind) {
        case '"': case '\\': case '/': add(t->L, t->s, &kind, 1); break;
        case 'b': add(t->L, t->s, "\b", 1); break;
        case 'f': add(t->L, t->s, "\f", 1); break;
        case 'n': add(t->L, t->s, "\n", 1); break;
        case 'r': add(t->L, t->s, "\r", 1); break;
        case 't': add(t->L, t->s, "\t", 1); break;
        case 'u': {
            int c = hex4(t->at, t->end);
            t->at += 4;
            if (c >= 0xD800 && c < 0xDC00 && t->end - t->at >= 6 && t->at[0] == '\\'
                && t->at[1] == 'u') {
                int low = hex4(t->at + 2, t->end);
                c = low >= 0xDC00 && low < 0xE000 ? 0x10000 + ((c - 0xD800) << 10) + low - 0xDC00 : -1;
                t->at += 6;
            } else if (c >= 0xD800 && c < 0xE000) {
                c = -1;
            }
            if (c < 0) fail_at(t, expected, "invalid unicode escape code", escape);
            add_character(t, c);
            break;
        }
        default: fail_at(t, expected, "invalid escape code", escape);
        }
        plain = t->at;
    }
    if (t->s->scratch.count == 0) {
        lua_pushlstring(t->L, plain, (size_t)(t->at - plain));
    } else {
        add(t->L, t->s, plain, (size_t)(t->at - plain));
        lua_pushlstring(t->L, t->s->scratch.at, t->s->scratch.count);
    }
    t->at++;
}

static int skip_keyword(struct text *t, const char *keyword) {
    size_t size = strlen(keyword);
    if ((size_t)(t->end - t->at) < size || memcmp(t->at, keyword, size) != 0) return 0;
    t->at += size;
    return 1;
}

static void push_json(struct text *t);

static void enter_structure(struct text *t) {
    if (++t->depth > t->s->json.decode_depth || !lua_checkstack(t->L, 4)) {
        luaL_error(
            t->L, "Found too many nested data structures (%d) at character %d", t->depth,
            (int)(t->at - t->start) + 1);
    }
    t->at++;
    lua_newtable(t->L);
    skip_space(t);
}

static void push_object(struct text *t) {
    enter_structure(t);
    if (t->at < t->end && *t->at == '}') {
        t->at++;
        t->depth--;
        return;
    }
    for (;;) {
        if (t->at >= t->end || *t->at != '"') unexpected(t, "object key string");
        push_text(t, "object key string");
        skip_space(t);
        if (t->at >= t->end || *t->at != ':') unexpected(t, "colon");
        t->at++;
        push_json(t);
        lua_rawset(t->L, -3);
        skip_space(t);
        char c = t->at < t->end ? *t->at : 0;
        if (c != ',' && c != '}') unexpected(t, "comma or object end");
        t->at++;
        if (c == '}') break;
        skip_space(t);
    }
    t->depth--;
}

static void push_array(struct text *t) {
    enter_structure(t);
    if (t->at < t->end && *t->at == ']') {
        t->at++;
        t->depth--;
        return;
    }
    for (int i = 1;; i++) {
        push_json(t);
        lua_rawseti(t->L, -2, i);
        skip_space(t);
        char c = t->at < t->end ? *t->at : 0;
        if (c != ',' && c != ']') unexpected(t, "comma or array end");
        t->at++;
        if (c == ']') break;
    }
    t->depth--;
}

static void push_json(struct text *t) {
    lua_State *L = t->L;
    skip_space(t);
    char c = t->at < t->end ? *t->at : 0;
    switch (c) {
    case '{': push_object(t); return;
    case '[': push_array(t); return;
    case '"': push_text(t, "value"); return;
    }
    if (skip_keyword(t, "true")) lua_pushboolean(L, 1);
    else if (skip_keyword(t, "false")) lua_pushboolean(L, 0);
    else if (skip_keyword(t, "null")) lua_pushlightuserdata(L, NULL);
    else if (c && strchr("+-0123456789iInN", c)) {
        // As C reads numbers, hexadecimal ones, infinity and nan included. The text ends with a zero byte.
        char *end;
        double number = strtod(t->at, &end);
        if (end == t->at) {
            int is_keyword = strchr("iInN", c) != NULL;
            fail_at(t, "value", is_keyword ? "invalid token" : "invalid number", t->at);
        }
        t->at = end;
        lua_pushnumber(L, number);
    } else if (c == 't' || c == 'f') {
        fail_at(t, "value", "invalid token", t->at);
    } else {
        unexpected(t, "value");
    }
}

static int decode(lua_State *L) {
    luaL_argcheck(L, lua_gettop(L) == 1, 1, "expected 1 argument");
    size_t count;
    const char *text = luaL_checklstring(L, 1, &count);
    if (count >= 2 && (!text[0] || !text[1])) {
        return luaL_error(L, "JSON parser does not support UTF-16 or UTF-32");
    }
    struct text t = {L, script_of(L), text, text, text + count, 0};
    push_json(&t);
    skip_space(&t);
    if (t.at < t.end) unexpected(&t, "the end");
    bytes_clear(&t.s->scratch);
    return 1;
}

// MARK: Settings, which hold for the rest of the script

void reset_json(script *s) {
    s->json.precision = 14;
    s->json.encode_depth = s->json.decode_depth = 1000;
    s->json.sparse_converts = 0;
    s->json.sparse_ratio = 2;
    s->json.sparse_safe = 10;
    s->json.invalid_numbers = 0;
}

static int number_setting(lua_State *L, int *value, int minimum, int maximum) {
    luaL_argcheck(L, lua_gettop(L) <= 1, 2, "found too many arguments");
    if (!lua_isnoneornil(L, 1)) {
        int wanted = luaL_checkint(L, 1);
        char why[64];
        snprintf(why, sizeof why, "expected integer between %d and %d", minimum, maximum);
        luaL_argcheck(L, wanted >= minimum && wanted <= maximum, 1, why);
        *value = wanted;
    }
    lua_pushinteger(L, *value);
    return 1;
}

static int encode_max_depth(lua_State *L) {
    return number_setting(L, &script_of(L)->json.encode_depth, 1, 1000);
}
static int decode_max_depth(lua_State *L) {
    return number_setting(L, &script_of(L)->json.decode_depth, 1, 1000);
}
static int encode_number_precision(lua_State *L) {
    return number_setting(L, &script_of(L)->json.precision, 1, 16);
}

static int encode_sparse_array(lua_State *L) {
    script *s = script_of(L);
    if (!lua_isnoneornil(L, 1)) s->json.sparse_converts = lua_toboolean(L, 1);
    if (!lua_isnoneornil(L, 2)) s->json.sparse_ratio = luaL_checkint(L, 2);
    if (!lua_isnoneornil(L, 3)) s->json.sparse_safe = luaL_checkint(L, 3);
    lua_pushboolean(L, s->json.sparse_converts);
    lua_pushinteger(L, s->json.sparse_ratio);
    lua_pushinteger(L, s->json.sparse_safe);
    return 3;
}

static int encode_invalid_numbers(lua_State *L) {
    static const char *const names[] = {"off", "on", "null", NULL};
    script *s = script_of(L);
    if (lua_isboolean(L, 1)) s->json.invalid_numbers = lua_toboolean(L, 1);
    else if (!lua_isnoneornil(L, 1)) s->json.invalid_numbers = luaL_checkoption(L, 1, NULL, names);
    if (s->json.invalid_numbers == 2) lua_pushliteral(L, "null");
    else lua_pushboolean(L, s->json.invalid_numbers);
    return 1;
}

static int returns_true(lua_State *L) {
    lua_pushboolean(L, 1);
    return 1;
}

static const luaL_Reg functions[] = {
    {"encode", encode},
    {"decode", decode},
    {"encode_sparse_array", encode_sparse_array},
    {"encode_max_depth", encode_max_depth},
    {"decode_max_depth", decode_max_depth},
    {"encode_number_precision", encode_number_precision},
    {"encode_keep_buffer", returns_true},
    {"encode_invalid_numbers", encode_invalid_numbers},
    {"decode_invalid_numbers", returns_true},
    {NULL, NULL},
};

int open_cjson(lua_State *L) {
    luaL_register(L, "cjson", functions);
    lua_pushlightuserdata(L, NULL);
    lua_setfield(L, -2, "null");
    lua_pushliteral(L, "cjson");
    lua_setfield(L, -2, "_NAME");
    lua_pushliteral(L, "2.1.0");
    lua_setfield(L, -2, "_VERSION");
    return 1;
}
