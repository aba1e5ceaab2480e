// Interrupts a script that stays inside one function of Lua's library: a pattern, a sort, the parser.
//
// Lua calls no hook there. So each thread that runs scripts has a timer on its own processor time, and the
// signal's handler leaves the script's stack as the hook does. When the script goes on, the handler returns.
// The timer fires once. It is armed again only while a script runs, so an idle node gets no signal.

#define _GNU_SOURCE
#include "state.h"

#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <sys/syscall.h>
#include <time.h>
#include <ucontext.h>
#include <unistd.h>
#include <unwind.h>

enum {
    // Nothing else here uses it, and debuggers do not stop at it.
    TIMER_SIGNAL = SIGURG,
    // The kernel rounds this up to its tick, usually 4 ms.
    TIMER_NS = 1000 * 1000,
};

_Thread_local volatile int timer_holds INITIAL_EXEC;

static _Thread_local struct {
    timer_t id;
    int exists;
    volatile sig_atomic_t is_armed;
    script *volatile running;
} timer INITIAL_EXEC;

// MARK: Where a script may be left

// The thread does other work while the script rests, and may free it. So the interrupted code must hold no
// lock. That is true of what a script calls in our executable, but not of glibc. The exceptions are the
// functions that compare strings: a sort or a pattern with `%1` can spend nearly all its time in them.
static const char *const comparisons[] = {"memcmp", "strcmp", "memmem"};
enum { COMPARISONS = sizeof comparisons / sizeof *comparisons };

static struct {
    const char *start, *end;
} lock_free[1 + COMPARISONS];

// The linker defines these.
extern const char __executable_start[], etext[];

static void find_lock_free_code(void) {
    lock_free[0].start = __executable_start;
    lock_free[0].end = etext;
    for (int i = 0; i < COMPARISONS; i++) {
        // This is the variant for this processor. It has no symbol, but the unwind tables know its length.
        char *start = dlsym(RTLD_DEFAULT, comparisons[i]), *end = start;
        while (start && _Unwind_FindEnclosingFunction(end + 1) == start) end++;
        lock_free[1 + i].start = start;
        lock_free[1 + i].end = end;
    }
}

static int may_leave(const script *s, const mcontext_t *at) {
#if defined(__x86_64__)
    uintptr_t instruction = (uintptr_t)at->gregs[REG_RIP], stack = (uintptr_t)at->gregs[REG_RSP];
#elif defined(__aarch64__)
    uintptr_t instruction = at->pc, stack = at->sp;
#else
#error "name this processor's instruction pointer and stack pointer here"
#endif
#ifdef THREAD_SANITIZER
    // It calls handlers later, from its own code, so the context says nothing.
    return 0;
#endif
    // A reply's bytes are gone once `script_run` has returned.
    if (timer_holds > 0 || s->reply) return 0;
    if (stack - (uintptr_t)s->stack >= GUARD_BYTES + STACK_BYTES) return 0;
    for (int i = 0; i <= COMPARISONS; i++) {
        if (instruction >= (uintptr_t)lock_free[i].start && instruction < (uintptr_t)lock_free[i].end) {
            return 1;
        }
    }
    return 0;
}

// MARK: The timer

static void arm(void) {
    static const struct itimerspec once = {.it_value = {0, TIMER_NS}};
    timer.is_armed = 1;
    timer_settime(timer.id, 0, &once, NULL);
}

static void unblock(void) {
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, TIMER_SIGNAL);
    pthread_sigmask(SIG_UNBLOCK, &set, NULL);
}

// Runs on the interrupted stack, with the signal blocked: a second signal would find this function, which
// holds no lock, and not the `malloc` that it has interrupted.
static void interrupt(int signal, siginfo_t *info, void *context) {
    (void)signal, (void)info;
    timer.is_armed = 0;
    script *s = timer.running;
    if (!s || !timer.exists) return;
    int saved = errno;
    arm();
    if (may_leave(s, &((ucontext_t *)context)->uc_mcontext)) {
        // The handler of a script that is killed never returns.
        unblock();
        script_check_time(s);
    }
    errno = saved;
}

static int make_timer(void) {
    struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = TIMER_SIGNAL};
    event._sigev_un._tid = (pid_t)syscall(SYS_gettid);
    if (timer_create(CLOCK_THREAD_CPUTIME_ID, &event, &timer.id) != 0) return errno;
    // A sandbox may allow the one call and refuse the other.
    static const struct itimerspec never;
    if (timer_settime(timer.id, 0, &never, NULL) != 0) return errno;
    timer.exists = 1;
    // Our threads start with all signals blocked.
    unblock();
    return 0;
}

static int refusal;

static void install(void) {
    find_lock_free_code();
    struct sigaction action = {.sa_sigaction = interrupt, .sa_flags = SA_SIGINFO | SA_RESTART};
    sigemptyset(&action.sa_mask);
    refusal = sigaction(TIMER_SIGNAL, &action, NULL) != 0 ? errno : make_timer();
}

int script_timer_refusal(void) {
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, install);
    return refusal;
}

int timer_prepare(void) { return script_timer_refusal() != 0 || timer.exists || make_timer() == 0; }

void timer_watch(script *s) {
    timer.running = s;
    if (s && timer.exists && !timer.is_armed) arm();
}
