// Preloaded into the server that is counted: its monotonic clock runs as much slower as it does itself.
//
// Turns end by time, and upkeep is due by time. Under callgrind, with the real clock, a request would
// pay for a hundred times as many turns and syncs as in real use, and for still more on a busy machine.

#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { slowdown = 128, ns_per_s = 1000000000 };

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    if (clock != CLOCK_MONOTONIC) return result;
    uint64_t seconds = (uint64_t)time->tv_sec;
    time->tv_nsec = (long)((seconds % slowdown * ns_per_s + (uint64_t)time->tv_nsec) / slowdown);
    time->tv_sec = (time_t)(seconds / slowdown);
    return result;
}

// The timer that interrupts long scripts never fires. It would fire by the processor's real time, so counts
// would not repeat.
int timer_settime(timer_t timer, int flags, const struct itimerspec *value, struct itimerspec *old) {
    (void)timer, (void)flags, (void)value, (void)old;
    return 0;
}

// The main thread never wakes to look for problems. It would wake by the real clock.
// It gets here when start-up is over, and tells the client by creating the file that STARTED_FILE names.
int sigtimedwait(const sigset_t *set, siginfo_t *info, const struct timespec *timeout) {
    (void)set, (void)info, (void)timeout;
    close(creat(getenv("STARTED_FILE"), 0600));
    for (;;) pause();
}

// The cycle counter stands still, or every request would seem long enough to be charged to its client. The name makes
// Valgrind call this in place of `machine_ticks`. It has as many instructions.
unsigned long _vgr00000ZU_NONE_machine_ticks(void) {
    __asm__ volatile("nop; nop");
    return 0;
}

// Random numbers repeat from run to run. They seed the hash tables, and each collision costs instructions. The name makes
// Valgrind call this in place of the Swift runtime's function.
void _vgr00000ZU_NONE_swift_stdlib_random(unsigned char *bytes, size_t count) {
    static __thread unsigned short state[3];
    static unsigned short threads;
    if (!(state[0] | state[1] | state[2])) state[2] = ++threads;
    while (count--) *bytes++ = (unsigned char)jrand48(state);
}
