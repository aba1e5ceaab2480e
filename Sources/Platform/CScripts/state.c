// A script's state: its memory, its stack, its runs. See CScripts.h.

#include "state.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#ifdef ADDRESS_SANITIZER
#include <sanitizer/common_interface_defs.h>
#endif
#ifdef THREAD_SANITIZER
#include <sanitizer/tsan_interface.h>
#endif

// The hook looks at the clock after so many instructions: every 20 to 100 microseconds.
enum { HOOK_STEPS = 200 };

// `script_compiles` keeps its thread from other work, and the parser needs quadratic time for some texts, such
// as a long chain of `and`. This is processor time.
enum { COMPILE_MS_MAX = 200 };

// MARK: Stacks

#if defined(__x86_64__) && !defined(__ILP32__) && !defined(ADDRESS_SANITIZER) && !defined(THREAD_SANITIZER)

// Keeps what a function must keep, and goes on where another stack was left. swapcontext(3) does the same
// with a system call each time.
void script_switch(void **from, void *to);
__asm__(
    ".text\n"
    ".globl script_switch\n"
    ".hidden script_switch\n"
    ".type script_switch, @function\n"
    "script_switch:\n"
    "  pushq %rbp\n  pushq %rbx\n  pushq %r12\n  pushq %r13\n  pushq %r14\n  pushq %r15\n"
    "  subq $8, %rsp\n  stmxcsr (%rsp)\n  fnstcw 4(%rsp)\n"
    "  movq %rsp, (%rdi)\n"
    "  movq %rsi, %rsp\n"
    "  ldmxcsr (%rsp)\n  fldcw 4(%rsp)\n  addq $8, %rsp\n"
    "  popq %r15\n  popq %r14\n  popq %r13\n  popq %r12\n  popq %rbx\n  popq %rbp\n"
    "  ret\n"
    ".size script_switch, .-script_switch\n");

static _Thread_local script *entering;
static void work(script *s);
static void enter(void) { work(entering); }

static int make_inside(script *s) {
    uintptr_t top = ((uintptr_t)s->stack + GUARD_BYTES + STACK_BYTES) & ~(uintptr_t)15;
    uint64_t *at = (uint64_t *)top;
    *--at = 0;
    *--at = (uint64_t)(uintptr_t)enter;
    for (int i = 0; i < 6; i++) *--at = 0;
    *--at = 0x0000037F00001F80;  // The processor's usual modes for floating point.
    s->inside = at;
    return 1;
}

static void go_in(script *s) {
    entering = s;
    script_switch(&s->outside, s->inside);
}

static void go_out(script *s) { script_switch(&s->inside, s->outside); }

static void free_inside(script *s) { (void)s; }

#else

#include <ucontext.h>

struct coroutine {
    ucontext_t context;
    void *fiber;
};

static _Thread_local script *entering;
static void work(script *s);

static void enter(void) {
#ifdef ADDRESS_SANITIZER
    __sanitizer_finish_switch_fiber(NULL, NULL, NULL);
#endif
    work(entering);
}

static int make_inside(script *s) {
    struct coroutine *inside = calloc(1, sizeof *inside), *outside = calloc(1, sizeof *outside);
    s->inside = inside;
    s->outside = outside;
    if (!inside || !outside || getcontext(&inside->context) != 0) return 0;
    inside->context.uc_stack.ss_sp = (char *)s->stack + GUARD_BYTES;
    inside->context.uc_stack.ss_size = STACK_BYTES;
    inside->context.uc_link = NULL;
    makecontext(&inside->context, enter, 0);
#ifdef THREAD_SANITIZER
    inside->fiber = __tsan_create_fiber(0);
#endif
    return 1;
}

static void go_in(script *s) {
    struct coroutine *inside = s->inside, *outside = s->outside;
    entering = s;
#ifdef THREAD_SANITIZER
    outside->fiber = __tsan_get_current_fiber();
    __tsan_switch_to_fiber(inside->fiber, 0);
#endif
#ifdef ADDRESS_SANITIZER
    void *fake = NULL;
    __sanitizer_start_switch_fiber(&fake, (char *)s->stack + GUARD_BYTES, STACK_BYTES);
#endif
    swapcontext(&outside->context, &inside->context);
#ifdef ADDRESS_SANITIZER
    __sanitizer_finish_switch_fiber(fake, &s->outside_bottom, &s->outside_bytes);
#endif
}

static void go_out(script *s) {
    struct coroutine *inside = s->inside, *outside = s->outside;
#ifdef THREAD_SANITIZER
    __tsan_switch_to_fiber(outside->fiber, 0);
#endif
#ifdef ADDRESS_SANITIZER
    void *fake = NULL;
    __sanitizer_start_switch_fiber(&fake, s->outside_bottom, s->outside_bytes);
#endif
    swapcontext(&inside->context, &outside->context);
#ifdef ADDRESS_SANITIZER
    __sanitizer_finish_switch_fiber(fake, &s->outside_bottom, &s->outside_bytes);
#endif
}

static void free_inside(script *s) {
#ifdef THREAD_SANITIZER
    struct coroutine *inside = s->inside;
    if (inside && inside->fiber) __tsan_destroy_fiber(inside->fiber);
#endif
    free(s->inside);
    free(s->outside);
}

#endif

void script_leave(script *s, int state) {
    timer_hold();
    s->state = state;
    go_out(s);
    timer_release();
}

// MARK: Memory

// All blocks are in a list, so that a state can be freed in the middle of a run.
struct block {
    struct block *next, *before;
    size_t bytes;
};

static void *resize(script *s, void *old, size_t bytes) {
    struct block *b = old ? (struct block *)old - 1 : NULL;
    if (bytes == 0) {
        if (b) {
            s->used -= b->bytes;
            s->block_count--;
            if (b->next) b->next->before = b->before;
            if (b->before) b->before->next = b->next; else s->blocks = b->next;
            free(b);
        }
        return NULL;
    }
    size_t before = b ? b->bytes : 0;
    if (bytes > before && bytes - before > s->used_max - s->used) return NULL;
    struct block *made = realloc(b, sizeof *b + bytes);
    // Lua relies on a block that gets smaller.
    if (!made) return bytes <= before ? old : NULL;
    if (!b) {
        s->block_count++;
        made->before = NULL;
        made->next = s->blocks;
    }
    if (made->next) made->next->before = made;
    if (made->before) made->before->next = made; else s->blocks = made;
    made->bytes = bytes;
    s->used = s->used - before + bytes;
    return made + 1;
}

static void *allocate(void *context, void *old, size_t old_bytes, size_t bytes) {
    (void)old_bytes;
    // Lua frees the parts of a table even if it has none.
    if (!old && !bytes) return NULL;
    timer_hold();
    void *made = resize(context, old, bytes);
    // Lua now raises an error, and so abandons a reply that it was reading.
    if (!made && bytes) ((script *)context)->reply = NULL;
    timer_release();
    return made;
}

char *bytes_reserve(struct bytes *b, size_t more) {
    if (more > b->capacity - b->count) {
        size_t capacity = b->capacity * 2 > b->count + more ? b->capacity * 2 : b->count + more;
        if (capacity < 256) capacity = 256;
        timer_hold();
        char *at = realloc(b->at, capacity);
        if (at) {
            b->at = at;
            b->capacity = capacity;
        }
        timer_release();
        if (!at) return NULL;
    }
    return b->at + b->count;
}

int bytes_add(struct bytes *b, const void *from, size_t count) {
    char *to = bytes_reserve(b, count);
    if (!to) return 0;
    if (count) memcpy(to, from, count);
    b->count += count;
    return 1;
}

void bytes_clear(struct bytes *b) {
    b->count = 0;
    if (b->capacity > 1 << 16) {
        timer_hold();
        free(b->at);
        memset(b, 0, sizeof *b);
        timer_release();
    }
}

script *script_of(lua_State *L) {
    void *s;
    lua_getallocf(L, &s);
    return s;
}

size_t script_bytes(const script *s) {
    // Most of Lua's blocks are small, so our header and malloc's take about as much again.
    size_t header_bytes = s->block_count * (sizeof(struct block) + sizeof(size_t));
    size_t buffer_bytes = s->out.capacity + s->arguments.capacity + s->scratch.capacity;
    return s->used + header_bytes + buffer_bytes + s->stack_bytes;
}

// MARK: The state

static uint64_t now_ns(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

static void hook(lua_State *L, lua_Debug *ignored) {
    (void)ignored;
    script_check_time(script_of(L));
}

void script_count_steps(script *s, size_t steps) {
    s->steps += steps;
    if (s->steps >= HOOK_STEPS) script_check_time(s);
}

void script_check_time(script *s) {
    s->steps = 0;
    if (now_ns(CLOCK_MONOTONIC) >= s->until_ns) script_leave(s, SCRIPT_YIELDED);
}

static int panic(lua_State *L) {
    (void)L;
    fputs("a script's error was not caught\n", stderr);
    abort();
}

static void open_library(lua_State *L, lua_CFunction open, const char *name) {
    lua_pushcfunction(L, open);
    lua_pushstring(L, name);
    lua_call(L, 1, 0);
}

static int prepare(lua_State *L) {
    open_library(L, luaopen_base, "");
    open_library(L, luaopen_table, LUA_TABLIBNAME);
    open_library(L, luaopen_string, LUA_STRLIBNAME);
    open_library(L, luaopen_math, LUA_MATHLIBNAME);
    open_redis(L);
    open_cjson(L);
    open_cmsgpack(L);
    open_struct(L);
    open_bit(L);
    close_sandbox(L);
    return 0;
}

// An interpreter without libraries.
static script *make_script(size_t bytes_max) {
    // First the timer: a context keeps the signal mask that it was made with.
    script *s = timer_prepare() ? calloc(1, sizeof *s) : NULL;
    if (!s) return NULL;
    s->used_max = bytes_max;
    s->stack = mmap(
        NULL, GUARD_BYTES + STACK_BYTES, PROT_READ | PROT_WRITE,
        MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (s->stack == MAP_FAILED) s->stack = NULL;
    if (!s->stack || mprotect(s->stack, GUARD_BYTES, PROT_NONE) != 0 || !make_inside(s)
        || !(s->L = lua_newstate(allocate, s))) {
        script_free(s);
        return NULL;
    }
    lua_atpanic(s->L, panic);
    return s;
}

script *script_new(size_t bytes_max) {
    script *s = make_script(bytes_max);
    if (!s) return NULL;
    seed_random(s, now_ns(CLOCK_REALTIME));
    if (lua_cpcall(s->L, prepare, NULL) != 0) {
        script_free(s);
        return NULL;
    }
    // At each call, too: one call of a library may work through megabytes.
    lua_sethook(s->L, hook, LUA_MASKCOUNT | LUA_MASKCALL, HOOK_STEPS);
    return s;
}

void script_free(script *s) {
    if (!s) return;
    // Nothing of Lua's runs here: no value has a finaliser.
    for (struct block *b = s->blocks; b;) {
        struct block *next = b->next;
        free(b);
        b = next;
    }
    if (s->stack) munmap(s->stack, GUARD_BYTES + STACK_BYTES);
    free_inside(s);
    free(s->arguments.at);
    free(s->out.at);
    free(s->scratch.at);
    free(s->function.at);
    free(s);
}

// MARK: A run

void script_begin(script *s, const char *name, int version) {
    memcpy(s->name, name, 40);
    s->name[40] = 0;
    s->source = NULL;
    s->version = version;
    s->reply_version = 2;
    s->argument_counts[0] = s->argument_counts[1] = 0;
    bytes_clear(&s->arguments);
    bytes_clear(&s->out);
    bytes_clear(&s->scratch);
    reset_json(s);
    s->is_library = 0;
    s->is_registering = 0;
}

void script_function(script *s, const void *name, size_t count) {
    s->is_library = 1;
    s->function.count = 0;
    bytes_add(&s->function, name, count);
}

void script_source(script *s, const void *text, size_t count) {
    s->source = text;
    s->source_count = count;
}

void script_add(script *s, int is_key, const void *bytes, size_t count) {
    char kind = is_key ? 1 : 0;
    struct bytes *to = &s->arguments;
    size_t before = to->count;
    if (!bytes_add(to, &kind, 1) || !bytes_add(to, &count, sizeof count)
        || !bytes_add(to, bytes, count)) {
        to->count = before;
        return;
    }
    s->argument_counts[(int)kind]++;
}

// Pushes KEYS or ARGV.
static void push_array(lua_State *L, script *s, int keys) {
    lua_createtable(L, s->argument_counts[keys], 0);
    int number = 0;
    for (size_t at = 0; at < s->arguments.count;) {
        int is_key = s->arguments.at[at];
        size_t count;
        memcpy(&count, s->arguments.at + at + 1, sizeof count);
        at += 1 + sizeof count;
        if (is_key == keys) {
            lua_pushlstring(L, s->arguments.at + at, count);
            lua_rawseti(L, -2, ++number);
        }
        at += count;
    }
}

// Adds to an error where it was raised.
static int describe(lua_State *L) {
    lua_settop(L, 1);
    if (!lua_istable(L, 1)) {
        const char *text = lua_tostring(L, 1);
        lua_newtable(L);
        lua_pushfstring(L, "ERR %s", text ? text : luaL_typename(L, 1));
        lua_setfield(L, -2, "err");
        lua_replace(L, 1);
    }
    lua_Debug at;
    int level = 1;
    if (!lua_getstack(L, level, &at) || !lua_getinfo(L, "Sl", &at)) return 1;
    if (*at.what == 'C' && (!lua_getstack(L, ++level, &at) || !lua_getinfo(L, "Sl", &at))) return 1;
    if (is_readonly(L, 1)) return 1;
    lua_pushstring(L, "source");
    lua_pushstring(L, at.source);
    lua_rawset(L, 1);
    lua_pushstring(L, "line");
    lua_pushinteger(L, at.currentline);
    lua_rawset(L, 1);
    return 1;
}

// The text of an error, on one line.
static void write_error(script *s, const char *text, size_t count) {
    while (count && (text[count - 1] == '\n' || text[count - 1] == '\r')) count--;
    char *to = bytes_reserve(&s->out, count + 3);
    if (!to) return;
    *to++ = '-';
    for (size_t i = 0; i < count; i++) *to++ = text[i] == '\n' || text[i] == '\r' ? ' ' : text[i];
    memcpy(to, "\r\n", 2);
    s->out.count += count + 3;
}

static void write_raised(lua_State *L, script *s) {
    bytes_clear(&s->out);
    int raised = lua_gettop(L);
    size_t count = 0;
    const char *text = NULL;
    if (lua_istable(L, -1)) {
        lua_pushliteral(L, "err");
        lua_rawget(L, -2);
        if (lua_type(L, -1) == LUA_TSTRING) text = lua_tolstring(L, -1, &count);
        lua_pushliteral(L, "source");
        lua_rawget(L, -3);
        lua_pushliteral(L, "line");
        lua_rawget(L, -4);
        if (text && lua_isstring(L, -1) && lua_isstring(L, -2)) {
            lua_pushfstring(
                L, "%s script: %s, on %s:%s.", text, s->name, lua_tostring(L, -2),
                lua_tostring(L, -1));
            text = lua_tolstring(L, -1, &count);
        }
    }
    if (!text) {
        const char *why = lua_isstring(L, raised) ? lua_tostring(L, raised) : "execution failure";
        lua_pushfstring(L, "ERR Error running script %s, %s", s->name, why);
        text = lua_tolstring(L, -1, &count);
    }
    write_error(s, text, count);
}

static int load(lua_State *L, const char *text, size_t count, const char *name) {
    // A first line `#!lua …` is for the node.
    if (count > 1 && text[0] == '#' && text[1] == '!') {
        while (count && *text != '\n') text++, count--;
    }
    return load_text(L, text ? text : "", text ? count : 0, name);
}

int script_compiles(const void *text, size_t count, char why[256]) {
    script *s = make_script(64 << 20);
    if (!s) {
        snprintf(why, 256, "not enough memory");
        return 0;
    }
    s->only_compiles = 1;
    script_source(s, text, count);
    uint64_t end_ns = now_ns(CLOCK_THREAD_CPUTIME_ID) + COMPILE_MS_MAX * 1000000ull;
    // This interpreter has no hook, so it rests only when the timer fires.
    while (script_run(s, 0) == SCRIPT_YIELDED && now_ns(CLOCK_THREAD_CPUTIME_ID) < end_ns) {}
    int compiles = s->state == SCRIPT_ENDED && lua_isfunction(s->L, -1);
    if (s->state != SCRIPT_ENDED) {
        snprintf(why, 256, "the text takes more than %d ms to compile", COMPILE_MS_MAX);
    } else if (!compiles) {
        snprintf(why, 256, "%s", lua_tostring(s->L, -1));
    }
    script_free(s);
    return compiles;
}

// Writes an error that a text caused before anything ran.
static int write_mistake(lua_State *L, script *s, const char *what) {
    const char *why = NULL;
    if (lua_istable(L, -1)) lua_getfield(L, -1, "err");
    why = lua_tostring(L, -1);
    if (why && s->is_library && strncmp(why, "ERR ", 4) == 0) why += 4;
    lua_pushfstring(L, "ERR %s%s", what, why ? why : "not enough memory");
    size_t count;
    why = lua_tolstring(L, -1, &count);
    bytes_clear(&s->out);
    write_error(s, why, count);
    return 0;
}

// Pushes what is kept under the script's name: its function or, of a library, a table of functions. 0: the text
// has a mistake, which is written.
static int push_compiled(lua_State *L, script *s) {
    lua_getfield(L, LUA_REGISTRYINDEX, s->name);
    if (!lua_isnil(L, -1)) return 1;
    lua_pop(L, 1);
    const char *chunk = s->is_library ? "@user_function" : "@user_script";
    if (load(L, s->source, s->source_count, chunk) != 0) {
        return write_mistake(
            L, s,
            s->is_library ? "Error compiling function: "
                          : "Error compiling script (new function): ");
    }
    if (s->is_library) {
        // The text runs once and registers its functions.
        lua_newtable(L);
        lua_pushvalue(L, -1);
        lua_setfield(L, LUA_REGISTRYINDEX, "registered");
        lua_insert(L, -2);
        s->is_registering = 1;
        int status = lua_pcall(L, 0, 0, 0);
        s->is_registering = 0;
        if (status != 0) return write_mistake(L, s, "Error registering functions: ");
    }
    lua_pushvalue(L, -1);
    lua_setfield(L, LUA_REGISTRYINDEX, s->name);
    return 1;
}

// Pushes a function of the library on the top of the stack, and its two arguments.
static int push_function(lua_State *L, script *s) {
    lua_pushlstring(L, s->function.at, s->function.count);
    lua_rawget(L, -2);
    if (!lua_istable(L, -1)) {
        static const char refusal[] = "ERR Function not found";
        write_error(s, refusal, sizeof refusal - 1);
        return 0;
    }
    lua_rawgeti(L, -1, 4);
    push_array(L, s, 1);
    push_array(L, s, 0);
    // Errors name the function.
    size_t count = s->function.count < 40 ? s->function.count : 40;
    memcpy(s->name, s->function.at, count);
    s->name[count] = 0;
    return 1;
}

static void list_functions(lua_State *L, script *s) {
    lua_newtable(L);
    int number = 0;
    lua_pushnil(L);
    while (lua_next(L, -3)) {
        lua_rawseti(L, -3, ++number);
    }
    write_reply(L, s);
}

static int run(lua_State *L) {
    script *s = script_of(L);
    if (!push_compiled(L, s)) return 0;
    s->source = NULL;
    int arguments = 0;
    if (s->is_library) {
        if (s->function.count == 0) {
            list_functions(L, s);
            return 0;
        }
        if (!push_function(L, s)) return 0;
        arguments = 2;
    } else {
        push_real_globals(L);
        push_array(L, s, 1);
        lua_setfield(L, -2, "KEYS");
        push_array(L, s, 0);
        lua_setfield(L, -2, "ARGV");
        lua_pop(L, 1);
    }
    bytes_clear(&s->arguments);
    lua_pushcfunction(L, describe);
    lua_insert(L, 1);
    if (lua_pcall(L, arguments, 1, 1) != 0) {
        write_raised(L, s);
        return 0;
    }
    bytes_clear(&s->out);
    write_reply(L, s);
    return 0;
}

static void work(script *s) {
    timer_release();
    if (s->only_compiles) {
        load(s->L, s->source, s->source_count, "@user_script");
        script_leave(s, SCRIPT_ENDED);
    }
    for (;;) {
        lua_settop(s->L, 0);
        if (lua_cpcall(s->L, run, NULL) != 0) {
            const char *text = lua_tostring(s->L, -1);
            char all[256];
            snprintf(all, sizeof all, "ERR %s", text ? text : "the script failed");
            bytes_clear(&s->out);
            write_error(s, all, strlen(all));
        }
        lua_settop(s->L, 0);
        script_leave(s, SCRIPT_ENDED);
    }
}

static void measure_stack(script *s) {
    // No system has smaller pages.
    unsigned char is_resident[STACK_BYTES / 4096];
    if (mincore((char *)s->stack + GUARD_BYTES, STACK_BYTES, is_resident) != 0) return;
    size_t page_bytes = (size_t)sysconf(_SC_PAGESIZE), count = 0;
    for (size_t page = 0; page < STACK_BYTES / page_bytes; page++) count += is_resident[page] & 1;
    s->stack_bytes = count * page_bytes;
}

int script_run(script *s, uint64_t until_ns) {
    s->until_ns = until_ns;
    timer_hold();
    timer_watch(s);
    go_in(s);
    timer_watch(NULL);
    timer_release();
    // Only scripts that outlast their slice can be many at once, so short ones save this call.
    if (s->state == SCRIPT_YIELDED) measure_stack(s);
    return s->state;
}

const void *script_arguments(const script *s) { return s->out.at; }

int script_is_acl_check(const script *s) { return s->is_acl_check; }

int script_version(const script *s) { return s->reply_version; }

void script_reply(script *s, const void *bytes, size_t count) {
    s->reply = bytes;
    s->reply_count = count;
}

const void *script_text(const script *s, size_t *count) {
    *count = s->out.count;
    return s->out.at;
}

// MARK: Numbers

int integer_text(long long number, char text[21]) {
    unsigned long long left = number < 0 ? -(unsigned long long)number : (unsigned long long)number;
    char digits[20], *end = digits + sizeof digits, *at = end;
    do *--at = (char)('0' + left % 10); while (left /= 10);
    if (number < 0) *--at = '-';
    memcpy(text, at, (size_t)(end - at));
    text[end - at] = 0;
    return (int)(end - at);
}

int number_text(double number, char text[64]) {
    if (number >= -9.2e18 && number <= 9.2e18 && number == (double)(long long)number) {
        return integer_text((long long)number, text);
    }
    for (int digits = 15; digits <= 17; digits++) {
        int count = snprintf(text, 64, "%.*g", digits, number);
        if (digits == 17 || strtod(text, NULL) == number) return count;
    }
    return 0;
}
