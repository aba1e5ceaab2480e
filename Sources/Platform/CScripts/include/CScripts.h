#pragma once

#include <stddef.h>
#include <stdint.h>

// Such as "Lua 5.1.5".
const char *script_lua_release(void);

// Runs one Lua script at a time, on a stack of its own.
//
// `redis.call` leaves that stack with a command, and comes back to it with the reply. A script that runs
// for long leaves it as well, so that the thread can do other work. Errors of Lua jump within that stack
// only, so nothing of the caller is ever jumped over. A script can be freed at any moment, also in the
// middle of a run: everything it has is memory that is counted here.
typedef struct script script;

enum script_state {
    // `script_arguments` is a command. `script_reply` answers it.
    SCRIPT_CALLS = 1,
    // The time is over. `script_run` goes on.
    SCRIPT_YIELDED = 2,
    // `script_text` is the reply for the client.
    SCRIPT_ENDED = 3,
};

// 0, or the errno with which the system refuses the timer that interrupts scripts. Without that timer a script
// can stay in one function of the library for ever.
int script_timer_refusal(void);

// NULL: no memory. A script may use `bytes_max` bytes, with everything it has compiled. It runs only on the
// thread that made it.
script *script_new(size_t bytes_max);
void script_free(script *s);
// The memory that is in use. The stack counts as it was at the last SCRIPT_YIELDED.
size_t script_bytes(const script *s);

// Prepares a run. `name` is the 40 digits of the text's SHA-1, under which the compiled script is kept.
// `version` is the RESP version of the client.
void script_begin(script *s, const char *name, int version);
// The text is a library: this function of it is called, with KEYS and ARGV as its arguments. An empty name calls
// none, and the reply lists the functions: name, description, flags.
void script_function(script *s, const void *name, size_t count);
// The text has to be there until the run ends.
void script_source(script *s, const void *text, size_t count);
// Adds an element of KEYS or ARGV.
void script_add(script *s, int is_key, const void *bytes, size_t count);

// Runs until `until_ns` of the monotonic clock, or until there is something to do.
int script_run(script *s, uint64_t until_ns);

// The command, packed as RESPArguments are.
const void *script_arguments(const script *s);
// Whether the command is not to be executed: the script asks whether it may be (1 or 0).
int script_is_acl_check(const script *s);
// The RESP version that the command's reply has to have.
int script_version(const script *s);
// The reply to the command. The bytes have to be there until `script_run` returns.
void script_reply(script *s, const void *bytes, size_t count);

const void *script_text(const script *s, size_t *count);

// Whether a text can be compiled, and in a short time; else `why` says what is wrong.
int script_compiles(const void *text, size_t count, char why[256]);

// The 40 digits of the SHA-1 of some bytes, and a final zero.
void script_sha1(const void *bytes, size_t count, char digits[41]);
