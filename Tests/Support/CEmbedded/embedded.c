#include "embedded.h"

#include <netinet/in.h>
#include <pthread.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>

int __real_clock_gettime(clockid_t clock, struct timespec *time);
unsigned long __real_machine_ticks(void);
int __real_getpeername(int fd, struct sockaddr *address, socklen_t *length);

static const uint64_t second_ns = 1000000000;
static const uint64_t first_monotonic_s = 1000000;

static pthread_mutex_t one_test = PTHREAD_MUTEX_INITIALIZER;
static __thread int depth;
static uint64_t elapsed_ns, processor_ns, reading_ns, stolen_ns;

void test_clock_begin(void) {
    if (depth++ > 0) return;
    pthread_mutex_lock(&one_test);
    elapsed_ns = processor_ns = stolen_ns = 0;
    reading_ns = 100;
}

void test_clock_end(void) {
    if (--depth == 0) pthread_mutex_unlock(&one_test);
}

uint64_t test_clock_now_ns(void) { return first_monotonic_s * second_ns + elapsed_ns; }
void test_clock_advance(uint64_t ns) { elapsed_ns += ns; }
void test_clock_set_reading_ns(uint64_t ns) { reading_ns = ns; }
void test_clock_set_stolen_ns(uint64_t ns) { stolen_ns = ns; }

static void count_reading(void) {
    elapsed_ns += reading_ns + stolen_ns;
    processor_ns += reading_ns;
}

static uint64_t time_ns(clockid_t clock) {
    switch (clock) {
    case CLOCK_REALTIME:
    case CLOCK_REALTIME_COARSE: return test_clock_first_date_s * second_ns + elapsed_ns;
    case CLOCK_THREAD_CPUTIME_ID:
    case CLOCK_PROCESS_CPUTIME_ID: return processor_ns;
    default: return test_clock_now_ns();
    }
}

int __wrap_clock_gettime(clockid_t clock, struct timespec *time) {
    if (depth == 0) return __real_clock_gettime(clock, time);
    count_reading();
    uint64_t ns = time_ns(clock);
    time->tv_sec = (time_t)(ns / second_ns);
    time->tv_nsec = (long)(ns % second_ns);
    return 0;
}

// The cycle counter of a processor with 2 GHz.
unsigned long __wrap_machine_ticks(void) {
    if (depth == 0) return __real_machine_ticks();
    count_reading();
    return 2 * test_clock_now_ns();
}

// A test's clients are socket pairs, which have no address. The node takes them for local clients.
int __wrap_getpeername(int fd, struct sockaddr *address, socklen_t *length) {
    socklen_t capacity = *length;
    int result = __real_getpeername(fd, address, length);
    struct sockaddr_in loopback = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    if (depth > 0 && result == 0 && capacity >= sizeof loopback && address->sa_family == AF_UNIX) {
        memcpy(address, &loopback, sizeof loopback);
        *length = sizeof loopback;
    }
    return result;
}
