// The tables `struct` and `bit` of scripts: values as bytes, and bits of numbers.

#include "state.h"

#include <ctype.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

// MARK: struct

// A format is a row of fields, each a letter with an optional number.
enum kind { UNKNOWN, SIGNED, UNSIGNED, FLOAT, FILLER, CHARACTERS, ZERO_ENDED };

static const struct {
    unsigned char kind, bytes;
} letters[256] = {
    ['b'] = {SIGNED, 1}, ['h'] = {SIGNED, 2}, ['i'] = {SIGNED, 4}, ['l'] = {SIGNED, 8},
    ['B'] = {UNSIGNED, 1}, ['H'] = {UNSIGNED, 2}, ['I'] = {UNSIGNED, 4}, ['L'] = {UNSIGNED, 8},
    ['T'] = {UNSIGNED, 8}, ['f'] = {FLOAT, 4}, ['d'] = {FLOAT, 8},
    ['x'] = {FILLER, 1}, ['c'] = {CHARACTERS, 1}, ['s'] = {ZERO_ENDED, 0},
};

enum { INTEGER_BYTES_MAX = 32 };

// A walk through a format, and through the bytes that it describes.
struct walk {
    lua_State *L;
    const char *format;
    int is_big_endian;
    size_t alignment;
    // The current field. `bytes` is 0 if the value decides the length.
    enum kind kind;
    size_t start, bytes;
};

static struct walk begin_walk(lua_State *L) {
    return (struct walk){.L = L, .format = luaL_checkstring(L, 1), .alignment = 1};
}

// Leaves `number` as it is if the format has none here.
static void read_number(struct walk *w, size_t *number) {
    if (!isdigit((unsigned char)*w->format)) return;
    char *end;
    *number = strtoul(w->format, &end, 10);
    w->format = end;
    if (*number > INT32_MAX) luaL_error(w->L, "integral size overflow");
}

// Goes past the current field to the next. 0: there is none, and `start` is the end of the last.
static int next_field(struct walk *w) {
    w->start += w->bytes;
    unsigned char letter;
    while ((letter = (unsigned char)*w->format++) && strchr(" <>!", letter)) {
        if (letter == '<' || letter == '>') w->is_big_endian = letter == '>';
        if (letter != '!') continue;
        w->alignment = 8;
        read_number(w, &w->alignment);
        if (__builtin_popcountl(w->alignment) != 1) {
            luaL_error(w->L, "alignment %d is not a power of 2", (int)w->alignment);
        }
    }
    if (!letter) return 0;
    w->kind = letters[letter].kind;
    w->bytes = letters[letter].bytes;
    if (w->kind == UNKNOWN) {
        luaL_argerror(w->L, 1, lua_pushfstring(w->L, "invalid format option '%c'", letter));
    }
    if (strchr("iIc", letter)) read_number(w, &w->bytes);
    if (w->kind == CHARACTERS || w->bytes == 0) return 1;
    if (w->bytes > INTEGER_BYTES_MAX) {
        luaL_error(
            w->L, "integral size %d is larger than limit of %d", (int)w->bytes, INTEGER_BYTES_MAX);
    }
    size_t unit = w->bytes < w->alignment ? w->bytes : w->alignment;
    w->start = (w->start + unit - 1) / unit * unit;
    return 1;
}

// Where the field has its byte of this significance. 0 is the lowest.
static size_t byte_offset(const struct walk *w, size_t significance) {
    return w->start + (w->is_big_endian ? w->bytes - 1 - significance : significance);
}

union number_bits {
    uint64_t all;
    uint32_t half;
    double wide;
    float narrow;
};

static uint64_t bits_of_number(const struct walk *w, double number) {
    if (w->kind == FLOAT && w->bytes == 4) return (union number_bits){.narrow = (float)number}.half;
    if (w->kind == FLOAT) return (union number_bits){.wide = number}.all;
    // C leaves the conversion undefined for a number that does not fit.
    if (!(number >= -0x1p63 && number < 0x1p64)) return (uint64_t)INT64_MIN;
    return number < 0 ? (uint64_t)(int64_t)number : (uint64_t)number;
}

static double number_of_bits(const struct walk *w, uint64_t all) {
    if (w->kind == FLOAT && w->bytes == 4) return (union number_bits){.half = (uint32_t)all}.narrow;
    if (w->kind == FLOAT) return (union number_bits){.all = all}.wide;
    if (w->kind == UNSIGNED) return (double)all;
    int unused = w->bytes > 0 && w->bytes < 8 ? 64 - 8 * (int)w->bytes : 0;
    return (double)((int64_t)(all << unused) >> unused);
}

// Lengthens the result with zeros to the end of the current field, and returns its first byte.
static char *cover_field(const struct walk *w, script *s) {
    size_t end = w->start + w->bytes, more = end - s->scratch.count;
    // One byte more, so that an empty result has an address too.
    char *added = end <= s->used_max ? bytes_reserve(&s->scratch, more + 1) : NULL;
    if (!added) luaL_error(w->L, "not enough memory");
    memset(added, 0, more);
    s->scratch.count = end;
    return s->scratch.at;
}

static int struct_pack(lua_State *L) {
    script *s = script_of(L);
    struct walk w = begin_walk(L);
    s->scratch.count = 0;
    for (int value = 2; next_field(&w); value += w.kind != FILLER) {
        if (w.kind == FILLER) {
            cover_field(&w, s);
        } else if (w.kind == CHARACTERS || w.kind == ZERO_ENDED) {
            size_t count;
            const char *text = luaL_checklstring(L, value, &count);
            // Redis names the argument after the short one.
            luaL_argcheck(L, count >= w.bytes, value + 1, "string too short");
            // Each string of Lua has a zero behind it.
            if (w.bytes == 0) w.bytes = count + (w.kind == ZERO_ENDED);
            memcpy(cover_field(&w, s) + w.start, text, w.bytes);
        } else {
            uint64_t all = bits_of_number(&w, luaL_checknumber(L, value));
            char *result = cover_field(&w, s);
            for (size_t i = 0; i < w.bytes; i++, all >>= 8) result[byte_offset(&w, i)] = (char)all;
        }
    }
    lua_pushlstring(L, s->scratch.count ? s->scratch.at : "", s->scratch.count);
    bytes_clear(&s->scratch);
    return 1;
}

static void check_field(const struct walk *w, double bytes, size_t count) {
    int fits = w->start <= count && bytes >= 0 && bytes <= (double)(count - w->start);
    luaL_argcheck(w->L, fits, 2, "data string too short");
}

static int struct_unpack(lua_State *L) {
    struct walk w = begin_walk(L);
    size_t count;
    const char *data = luaL_checklstring(L, 2, &count);
    lua_Integer offset = luaL_optinteger(L, 3, 1);
    luaL_argcheck(L, offset >= 1, 3, "offset must be 1 or greater");
    w.start = (size_t)offset - 1;
    int arguments = lua_gettop(L);
    while (next_field(&w)) {
        check_field(&w, (double)w.bytes, count);
        luaL_checkstack(L, 2, "too many results");
        if (w.kind == ZERO_ENDED) {
            w.bytes = strlen(data + w.start) + 1;
            if (w.start + w.bytes > count) return luaL_error(L, "unfinished string in data");
            lua_pushstring(L, data + w.start);
        } else if (w.kind == CHARACTERS) {
            if (w.bytes == 0) {
                // The value before it is its length, and is no result.
                if (lua_gettop(L) == arguments || !lua_isnumber(L, -1)) {
                    return luaL_error(L, "format 'c0' needs a previous size");
                }
                check_field(&w, lua_tonumber(L, -1), count);
                w.bytes = (size_t)lua_tonumber(L, -1);
                lua_pop(L, 1);
            }
            lua_pushlstring(L, data + w.start, w.bytes);
        } else if (w.kind != FILLER) {
            uint64_t all = 0;
            for (size_t i = 0; i < w.bytes && i < 8; i++) {
                all |= (uint64_t)(unsigned char)data[byte_offset(&w, i)] << 8 * i;
            }
            lua_pushnumber(L, number_of_bits(&w, all));
        }
    }
    lua_pushnumber(L, (lua_Number)w.start + 1);
    return lua_gettop(L) - arguments;
}

static int struct_size(lua_State *L) {
    struct walk w = begin_walk(L);
    while (next_field(&w)) {
        luaL_argcheck(L, w.kind != ZERO_ENDED, 1, "option 's' has no fixed size");
        luaL_argcheck(L, w.kind != CHARACTERS || w.bytes > 0, 1, "option 'c0' has no fixed size");
    }
    if (w.start > INT32_MAX) return luaL_error(L, "integral size overflow");
    lua_pushnumber(L, (lua_Number)w.start);
    return 1;
}

static const luaL_Reg struct_functions[] = {
    {"pack", struct_pack},
    {"unpack", struct_unpack},
    {"size", struct_size},
    {NULL, NULL},
};

int open_struct(lua_State *L) {
    luaL_register(L, "struct", struct_functions);
    return 1;
}

// MARK: bit

// A number as 32 bits: rounded, and what is above them left out.
static uint32_t bits(lua_State *L, int at) {
    double number = luaL_checknumber(L, at);
    if (!isfinite(number)) return 0;
    number = fmod(rint(number), 4294967296.0);
    return (uint32_t)(int64_t)number;
}

static int push_bits(lua_State *L, uint32_t value) {
    lua_pushnumber(L, (lua_Number)(int32_t)value);
    return 1;
}

static int bit_tobit(lua_State *L) { return push_bits(L, bits(L, 1)); }
static int bit_bnot(lua_State *L) { return push_bits(L, ~bits(L, 1)); }

static int bit_band(lua_State *L) {
    uint32_t value = bits(L, 1);
    for (int i = lua_gettop(L); i > 1; i--) value &= bits(L, i);
    return push_bits(L, value);
}

static int bit_bor(lua_State *L) {
    uint32_t value = bits(L, 1);
    for (int i = lua_gettop(L); i > 1; i--) value |= bits(L, i);
    return push_bits(L, value);
}

static int bit_bxor(lua_State *L) {
    uint32_t value = bits(L, 1);
    for (int i = lua_gettop(L); i > 1; i--) value ^= bits(L, i);
    return push_bits(L, value);
}

static int bit_lshift(lua_State *L) { return push_bits(L, bits(L, 1) << (bits(L, 2) & 31)); }
static int bit_rshift(lua_State *L) { return push_bits(L, bits(L, 1) >> (bits(L, 2) & 31)); }
static int bit_arshift(lua_State *L) {
    return push_bits(L, (uint32_t)((int32_t)bits(L, 1) >> (bits(L, 2) & 31)));
}

static uint32_t turned(uint32_t value, uint32_t by) {
    by &= 31;
    return by ? value << by | value >> (32 - by) : value;
}

static int bit_rol(lua_State *L) { return push_bits(L, turned(bits(L, 1), bits(L, 2))); }
static int bit_ror(lua_State *L) { return push_bits(L, turned(bits(L, 1), 32 - (bits(L, 2) & 31))); }
static int bit_bswap(lua_State *L) { return push_bits(L, __builtin_bswap32(bits(L, 1))); }

// The last digits of a number in hexadecimal, eight at most. A negative count asks for capitals.
static int bit_tohex(lua_State *L) {
    uint32_t value = bits(L, 1);
    int64_t wanted = lua_isnone(L, 2) ? 8 : (int32_t)bits(L, 2);
    char all[9];
    snprintf(all, sizeof all, wanted < 0 ? "%08X" : "%08x", value);
    lua_pushstring(L, llabs(wanted) < 8 ? all + 8 - llabs(wanted) : all);
    return 1;
}

static const luaL_Reg bit_functions[] = {
    {"tobit", bit_tobit},
    {"bnot", bit_bnot},
    {"band", bit_band},
    {"bor", bit_bor},
    {"bxor", bit_bxor},
    {"lshift", bit_lshift},
    {"rshift", bit_rshift},
    {"arshift", bit_arshift},
    {"rol", bit_rol},
    {"ror", bit_ror},
    {"bswap", bit_bswap},
    {"tohex", bit_tohex},
    {NULL, NULL},
};

int open_bit(lua_State *L) {
    luaL_register(L, "bit", bit_functions);
    return 1;
}
