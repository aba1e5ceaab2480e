// Pacing: a thread that computes rests after every few milliseconds, so that it never takes more than
// its share of what the whole process may use.
//
// A quota of a control group is counted over all threads and, once used up, stops all of them until the
// next period. Neither niceness nor a pause between two long computations helps against that, and a
// library's function can't be asked to pause in its middle. So a timer on the thread's own processor
// time interrupts it, and it rests in the signal's handler. The signal is delivered to this thread and
// to no other, and only between `machine_pace_begin` and `machine_pace_end`.

#define _GNU_SOURCE
#include "CMachine.h"

#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum {
    // Nothing else here uses it.
    pace_signal = SIGVTALRM,
    // Of processor time, between two rests. The kernel may round it up to a tick of its own.
    working_ns = 2 * 1000 * 1000,
    whole = 1000,
};

// Initial-exec, so that reading it in the handler can never allocate.
static __thread __attribute__((tls_model("initial-exec"))) struct {
    timer_t timer;
    int share;
    long long rested_at;
} pace;

static long long worked(void) {
    struct timespec time;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

// What it calls is safe in a handler (POSIX 2.4.3, and Linux for clock_gettime).
static void rest(int signal) {
    (void)signal;
    if (pace.share <= 0 || pace.share >= whole) return;
    int saved = errno;
    long long now = worked();
    long long due = (now - pace.rested_at) * (whole - pace.share) / pace.share;
    pace.rested_at = now;
    struct timespec time = {due / 1000000000, due % 1000000000};
    nanosleep(&time, NULL);
    errno = saved;
}

int machine_pace_begin(int share) {
    struct sigaction action = {.sa_handler = rest, .sa_flags = SA_RESTART};
    sigemptyset(&action.sa_mask);
    if (sigaction(pace_signal, &action, NULL) != 0) return errno;
    struct sigevent event;
    memset(&event, 0, sizeof event);
    event.sigev_notify = SIGEV_THREAD_ID;
    event.sigev_signo = pace_signal;
    event._sigev_un._tid = (pid_t)syscall(SYS_gettid);
    if (timer_create(CLOCK_THREAD_CPUTIME_ID, &event, &pace.timer) != 0) return errno;
    pace.rested_at = worked();
    pace.share = share;
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, pace_signal);
    pthread_sigmask(SIG_UNBLOCK, &set, NULL);
    struct itimerspec every = {{0, working_ns}, {0, working_ns}};
    if (timer_settime(pace.timer, 0, &every, NULL) == 0) return 0;
    int refusal = errno;
    machine_pace_end();
    return refusal;
}

void machine_pace_end(void) {
    timer_delete(pace.timer);
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, pace_signal);
    pthread_sigmask(SIG_BLOCK, &set, NULL);
    // On a crowded processor the ticks can miss this thread for long.
    rest(0);
    pace.share = 0;
}
