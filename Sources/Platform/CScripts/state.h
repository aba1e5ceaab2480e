#pragma once

// What the files of this module share.

#include "include/CScripts.h"

#include <lua5.1/lauxlib.h>
#include <lua5.1/lua.h>
#include <lua5.1/lualib.h>
#include <stdatomic.h>

#if defined(__has_feature)
#if __has_feature(address_sanitizer)
#define ADDRESS_SANITIZER 1
#endif
#if __has_feature(thread_sanitizer)
#define THREAD_SANITIZER 1
#endif
#endif

// Lua nests 200 calls of C functions, each with a buffer of 8 KiB: nested `gsub` takes a little over 2 MiB.
// Pages that are not used cost nothing.
#ifdef ADDRESS_SANITIZER
enum { STACK_BYTES = 16 << 20, GUARD_BYTES = 1 << 16 };
#else
enum { STACK_BYTES = 4 << 20, GUARD_BYTES = 1 << 16 };
#endif

struct bytes {
    char *at;
    size_t count, capacity;
};

// Reserves `more` bytes at the end; NULL: no memory.
char *bytes_reserve(struct bytes *b, size_t more);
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

// Gives this thread its timer. 0: it has none, although the system has timers.
int timer_prepare(void);
// Names the script that this thread runs now; NULL: none.
void timer_watch(script *s);

// A signal's handler can read such a variable without allocating.
#define INITIAL_EXEC __attribute__((tls_model("initial-exec")))
extern _Thread_local volatile int timer_holds INITIAL_EXEC;

// The timer does not interrupt a script between these two. Use them around each change to what `script_free`
// reads, and around a switch of stacks.
static inline void timer_hold(void) {
    timer_holds++;
    atomic_signal_fence(memory_order_seq_cst);
}

static inline void timer_release(void) {
    atomic_signal_fence(memory_order_seq_cst);
    timer_holds--;
}

// Call it once all libraries are open. It removes what scripts must not have, and makes the rest readonly.
void close_sandbox(lua_State *L);
// `at` is a positive index.
int is_readonly(lua_State *L, int at);
// Pushes the table of globals that can be written. It must not reach a script.
void push_real_globals(lua_State *L);
// Like luaL_loadbuffer, but refuses bytecode. Nothing else may call Lua's loader.
int load_text(lua_State *L, const char *text, size_t count, const char *name);

void open_redis(lua_State *L);
void seed_random(script *s, uint64_t seed);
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
    // How much of the stack was in memory when the script last yielded.
    size_t stack_bytes;
    // Where the script's stack and the caller's stand.
    void *inside, *outside;
    // For the address sanitizer: the caller's stack.
    const void *outside_bottom;
    size_t outside_bytes;
    struct block *blocks;
    size_t used, used_max, block_count;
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
    // Set only until the reply is a value of Lua. The timer does not interrupt the script meanwhile.
    const char *volatile reply;
    size_t reply_count;
    int is_acl_check;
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
    // The run only compiles the text, and leaves the function or the mistake on Lua's stack.
    int only_compiles;
    // The state of math.random, for erand48.
    unsigned short random[3];
};
