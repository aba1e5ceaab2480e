#pragma once

// What the files of this module share.

#include "include/CScripts.h"
#include "lauxlib.h"
#include "lua.h"
#include "lualib.h"

struct bytes {
    char *at;
    size_t count, capacity;
};

// Room for `more` bytes at the end; NULL: no memory.
char *bytes_room(struct bytes *b, size_t more);
int bytes_add(struct bytes *b, const void *from, size_t count);

script *script_of(lua_State *L);
// Leaves the script's stack with `state`, and returns when it is run again.
void script_leave(script *s, int state);
// Counts work that runs no Lua instruction, and lets the node serve others when the script's time is up. A step
// is one value, or 256 bytes that were moved.
void script_count_steps(script *s, size_t steps);
// Checks the time now. Call it before work of unknown length, such as a walk through a table's empty slots.
void script_check_time(script *s);
// A buffer that had to be long once is not kept.
void bytes_clear(struct bytes *b);
// A number as commands and replies write it: whole ones without a point, others with the fewest digits that
// give the same number again.
int number_text(double number, char text[64]);
// Writes what "%lld" would. snprintf takes a thousand instructions for that.
int integer_text(long long number, char text[21]);

void open_redis(lua_State *L);
// Pushes the value of a reply in RESP.
void push_reply(lua_State *L, const char *bytes, size_t count);
// Adds the value on the top of the stack to the text for the client, and takes it off the stack.
void write_reply(lua_State *L, script *s);
// Pushes a table with `err`.
void push_error(lua_State *L, const char *text, size_t count);

// Every script begins with the same settings of cjson.
void reset_json(script *s);
int open_cjson(lua_State *L);
int open_cmsgpack(lua_State *L);
int open_struct(lua_State *L);
int open_bit(lua_State *L);

struct script {
    lua_State *L;
    void *stack;
    // Where the script's stack and the caller's stand.
    void *inside, *outside;
    // For the address sanitizer: the caller's stack.
    const void *outside_bottom;
    size_t outside_bytes;
    struct block *blocks;
    size_t used, used_max;
    int state;
    uint64_t until_ns;
    // Steps of C functions since they last looked at the clock.
    size_t steps;

    char name[41];
    const void *source;
    size_t source_count;
    // Elements of KEYS and ARGV: a byte that says which, the length, the bytes.
    struct bytes arguments;
    // The lengths of ARGV and KEYS.
    int argument_counts[2];
    int version;
    // redis.setresp: the version of replies to the script.
    int reply_version;

    // The command, or the text for the client.
    struct bytes out;
    const char *reply;
    size_t reply_count;
    int asks;
    // Where cjson and cmsgpack put a text together.
    struct bytes scratch;
    struct {
        int precision, encode_depth, decode_depth;
        int sparse_converts, sparse_ratio, sparse_safe;
        // 0: refused, 1: written as they are, 2: written as null.
        int invalid_numbers;
    } json;
    // The text is a library, and `function` the one that is called.
    int is_library, is_registering;
    struct bytes function;
    struct bytes log;
    int log_level;
    uint64_t random;
};
