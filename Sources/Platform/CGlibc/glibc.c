// What glibc has only since 2.35, so that an executable that was linked with a newer one runs with 2.34:
// Red Hat Enterprise Linux 9 and its like, Amazon Linux 2023. A function that is defined here is not
// looked for in glibc. `deploy/package` fails where an executable needs more.
#include "CGlibc.h"

#include <math.h>
#include <signal.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct epoll_event;

int epoll_pwait2(int epoll, struct epoll_event *events, int count, const struct timespec *timeout,
                 const sigset_t *mask) {
    const int number = 441;
    // The kernel's set of signals has 64 bits, glibc's more.
    return (int)syscall(number, epoll, events, count, timeout, mask, 8L);
}

// Swift's runtime refers to it.
float hypotf(float x, float y) { return (float)sqrt((double)x * x + (double)y * y); }
