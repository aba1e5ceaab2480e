// The table `cmsgpack` of scripts: MessagePack from values of Lua, and back.

#include "state.h"

#include <math.h>
#include <string.h>

// Deeper tables are written as nil, and deeper input is refused.
enum { WRITTEN_DEPTH_MAX = 16, READ_DEPTH_MAX = 1000 };

// MARK: To MessagePack

static void add(lua_State *L, script *s, const void *bytes, size_t count) {
    struct bytes *b = &s->scratch;
    if (b->count + count > s->used_max || !bytes_add(b, bytes, count)) {
        luaL_error(L, "not enough memory");
    }
}

// A byte that says what follows, and a number of so many bytes, the highest first.
static void add_head(lua_State *L, script *s, int mark, uint64_t number, int size) {
    unsigned char out[9] = {(unsigned char)mark};
    for (int i = 0; i < size; i++) out[1 + i] = (unsigned char)(number >> 8 * (size - 1 - i));
    add(L, s, out, 1 + (size_t)size);
}

static void add_integer(lua_State *L, script *s, int64_t number) {
    if (number >= 0) {
        if (number <= 0x7F) add_head(L, s, (int)number, 0, 0);
        else if (number <= 0xFF) add_head(L, s, 0xCC, (uint64_t)number, 1);
        else if (number <= 0xFFFF) add_head(L, s, 0xCD, (uint64_t)number, 2);
        else if (number <= 0xFFFFFFFF) add_head(L, s, 0xCE, (uint64_t)number, 4);
        else add_head(L, s, 0xCF, (uint64_t)number, 8);
    } else if (number >= -32) add_head(L, s, (int)(number & 0xFF), 0, 0);
    else if (number >= INT8_MIN) add_head(L, s, 0xD0, (uint64_t)number, 1);
    else if (number >= INT16_MIN) add_head(L, s, 0xD1, (uint64_t)number, 2);
    else if (number >= INT32_MIN) add_head(L, s, 0xD2, (uint64_t)number, 4);
    else add_head(L, s, 0xD3, (uint64_t)number, 8);
}

static void add_number(lua_State *L, script *s, double number) {
    if (number >= -9223372036854775808.0 && number < 9223372036854775808.0
        && number == (double)(int64_t)number) {
        add_integer(L, s, (int64_t)number);
        return;
    }
    float single = (float)number;
    if ((double)single == number) {
        uint32_t bits;
        memcpy(&bits, &single, 4);
        add_head(L, s, 0xCA, bits, 4);
    } else {
        uint64_t bits;
        memcpy(&bits, &number, 8);
        add_head(L, s, 0xCB, bits, 8);
    }
}

// How many elements the array on the top of the stack has; -1: it is a map.
static int array_length(lua_State *L) {
    double key_max = 0;
    int count = 0;
    lua_pushnil(L);
    while (lua_next(L, -2)) {
        lua_pop(L, 1);
        double key = lua_type(L, -1) == LUA_TNUMBER ? lua_tonumber(L, -1) : 0;
        if (!(key >= 1 && key <= 2147483647.0 && floor(key) == key)) {
            lua_pop(L, 1);
            return -1;
        }
        if (key > key_max) key_max = key;
        count++;
    }
    return key_max == count ? count : -1;
}

static void add_value(lua_State *L, script *s, int depth);

static void add_table(lua_State *L, script *s, int depth) {
    luaL_checkstack(L, 4, "a table that nests too deep");
    script_check_time(s);
    int length = array_length(L);
    if (length >= 0) {
        if (length <= 15) add_head(L, s, 0x90 | length, 0, 0);
        else if (length <= 0xFFFF) add_head(L, s, 0xDC, (uint64_t)length, 2);
        else add_head(L, s, 0xDD, (uint64_t)length, 4);
        for (int i = 1; i <= length; i++) {
            lua_rawgeti(L, -1, i);
            add_value(L, s, depth + 1);
        }
        return;
    }
    uint64_t count = 0;
    for (lua_pushnil(L); lua_next(L, -2); count++) lua_pop(L, 1);
    if (count <= 15) add_head(L, s, 0x80 | (int)count, 0, 0);
    else if (count <= 0xFFFF) add_head(L, s, 0xDE, count, 2);
    else add_head(L, s, 0xDF, count, 4);
    lua_pushnil(L);
    while (lua_next(L, -2)) {
        lua_pushvalue(L, -2);
        add_value(L, s, depth + 1);
        add_value(L, s, depth + 1);
    }
}

// Writes the value on the top of the stack and takes it off.
static void add_value(lua_State *L, script *s, int depth) {
    size_t count;
    const char *text;
    script_count_steps(s, 1);
    int type = lua_type(L, -1);
    if (type == LUA_TTABLE && depth >= WRITTEN_DEPTH_MAX) type = LUA_TNIL;
    switch (type) {
    case LUA_TSTRING:
        text = lua_tolstring(L, -1, &count);
        if (count <= 31) add_head(L, s, 0xA0 | (int)count, 0, 0);
        else if (count <= 0xFF) add_head(L, s, 0xD9, count, 1);
        else if (count <= 0xFFFF) add_head(L, s, 0xDA, count, 2);
        else add_head(L, s, 0xDB, count, 4);
        add(L, s, text, count);
        break;
    case LUA_TBOOLEAN: add_head(L, s, lua_toboolean(L, -1) ? 0xC3 : 0xC2, 0, 0); break;
    case LUA_TNUMBER: add_number(L, s, lua_tonumber(L, -1)); break;
    case LUA_TTABLE: add_table(L, s, depth); break;
    default: add_head(L, s, 0xC0, 0, 0);
    }
    lua_pop(L, 1);
}

static int pack(lua_State *L) {
    script *s = script_of(L);
    int count = lua_gettop(L);
    if (count == 0) return luaL_argerror(L, 0, "MessagePack pack needs input.");
    luaL_checkstack(L, 2, "Too many arguments for MessagePack pack.");
    s->scratch.count = 0;
    for (int i = 1; i <= count; i++) {
        lua_pushvalue(L, i);
        add_value(L, s, 0);
    }
    lua_pushlstring(L, s->scratch.at, s->scratch.count);
    bytes_clear(&s->scratch);
    return 1;
}

// MARK: From MessagePack

struct input {
    lua_State *L;
    const unsigned char *at, *end;
    int depth;
};

static uint64_t number(struct input *in, int size) {
    if (in->end - in->at < size) luaL_error(in->L, "Missing bytes in input.");
    uint64_t value = 0;
    for (int i = 0; i < size; i++) value = value << 8 | *in->at++;
    return value;
}

static void push_bytes(struct input *in, uint64_t count) {
    if ((uint64_t)(in->end - in->at) < count) luaL_error(in->L, "Missing bytes in input.");
    lua_pushlstring(in->L, (const char *)in->at, (size_t)count);
    in->at += count;
}

static void push_value(struct input *in);

static void push_elements(struct input *in, uint64_t count, int is_map) {
    // Each element has a byte at least.
    if ((uint64_t)(in->end - in->at) < count) luaL_error(in->L, "Missing bytes in input.");
    if (++in->depth > READ_DEPTH_MAX) luaL_error(in->L, "Bad data format in input.");
    luaL_checkstack(in->L, 4, "input that nests too deep");
    lua_newtable(in->L);
    for (uint64_t i = 1; i <= count; i++) {
        push_value(in);
        if (!is_map) {
            lua_rawseti(in->L, -2, (int)i);
            continue;
        }
        push_value(in);
        // Neither nil nor NaN can be a key.
        if (lua_isnil(in->L, -2)
            || (lua_type(in->L, -2) == LUA_TNUMBER && isnan(lua_tonumber(in->L, -2)))) {
            luaL_error(in->L, "Bad data format in input.");
        }
        lua_rawset(in->L, -3);
    }
    in->depth--;
}

static void push_value(struct input *in) {
    lua_State *L = in->L;
    int mark = (int)number(in, 1);
    if (mark <= 0x7F) {
        lua_pushnumber(L, mark);
        return;
    }
    if (mark >= 0xE0) {
        lua_pushnumber(L, mark - 256);
        return;
    }
    if (mark <= 0x8F) {
        push_elements(in, (uint64_t)mark & 15, 1);
        return;
    }
    if (mark <= 0x9F) {
        push_elements(in, (uint64_t)mark & 15, 0);
        return;
    }
    if (mark <= 0xBF) {
        push_bytes(in, (uint64_t)mark & 31);
        return;
    }
    switch (mark) {
    case 0xC0: lua_pushnil(L); return;
    case 0xC2: lua_pushboolean(L, 0); return;
    case 0xC3: lua_pushboolean(L, 1); return;
    case 0xC4: case 0xD9: push_bytes(in, number(in, 1)); return;
    case 0xC5: case 0xDA: push_bytes(in, number(in, 2)); return;
    case 0xC6: case 0xDB: push_bytes(in, number(in, 4)); return;
    case 0xCA: {
        uint32_t bits = (uint32_t)number(in, 4);
        float value;
        memcpy(&value, &bits, 4);
        lua_pushnumber(L, value);
        return;
    }
    case 0xCB: {
        uint64_t bits = number(in, 8);
        double value;
        memcpy(&value, &bits, 8);
        lua_pushnumber(L, value);
        return;
    }
    case 0xCC: lua_pushnumber(L, (lua_Number)number(in, 1)); return;
    case 0xCD: lua_pushnumber(L, (lua_Number)number(in, 2)); return;
    case 0xCE: lua_pushnumber(L, (lua_Number)number(in, 4)); return;
    case 0xCF: lua_pushnumber(L, (lua_Number)number(in, 8)); return;
    case 0xD0: lua_pushnumber(L, (int8_t)number(in, 1)); return;
    case 0xD1: lua_pushnumber(L, (int16_t)number(in, 2)); return;
    case 0xD2: lua_pushnumber(L, (int32_t)number(in, 4)); return;
    case 0xD3: lua_pushnumber(L, (lua_Number)(int64_t)number(in, 8)); return;
    case 0xDC: push_elements(in, number(in, 2), 0); return;
    case 0xDD: push_elements(in, number(in, 4), 0); return;
    case 0xDE: push_elements(in, number(in, 2), 1); return;
    case 0xDF: push_elements(in, number(in, 4), 1); return;
    default: luaL_error(L, "Bad data format in input.");
    }
}

// Reads `limit` values (0: all) from an offset on. With either given, the first result is where to go on.
static int unpack(lua_State *L, int limit, int offset, int returns_offset) {
    size_t count;
    const char *text = luaL_checklstring(L, 1, &count);
    if (offset < 0 || limit < 0) {
        return luaL_error(
            L, "Invalid request to unpack with offset of %d and limit of %d.", offset, (int)count);
    }
    if ((size_t)offset > count) {
        return luaL_error(
            L, "Start offset %d greater than input length %d.", offset, (int)count);
    }
    const unsigned char *start = (const unsigned char *)text;
    struct input in = {L, start + offset, start + count, 0};
    if (returns_offset) lua_pushinteger(L, -1);
    int first = lua_gettop(L), values = 0;
    while (in.at < in.end && (limit == 0 || values < limit)) {
        luaL_checkstack(
            L, 5, "too many return values at once; use unpack_one or unpack_limit instead.");
        push_value(&in);
        values++;
    }
    if (!returns_offset) return values;
    if (in.at < in.end) {
        lua_pushinteger(L, in.at - start);
        lua_replace(L, first);
    }
    return values + 1;
}

static int unpack_all(lua_State *L) { return unpack(L, 0, 0, 0); }
static int unpack_one(lua_State *L) { return unpack(L, 1, luaL_optint(L, 2, 0), 1); }
static int unpack_limit(lua_State *L) {
    return unpack(L, luaL_checkint(L, 2), luaL_optint(L, 3, 0), 1);
}

static const luaL_Reg functions[] = {
    {"pack", pack},
    {"unpack", unpack_all},
    {"unpack_one", unpack_one},
    {"unpack_limit", unpack_limit},
    {NULL, NULL},
};

int open_cmsgpack(lua_State *L) {
    luaL_register(L, "cmsgpack", functions);
    lua_pushliteral(L, "cmsgpack");
    lua_setfield(L, -2, "_NAME");
    return 1;
}
