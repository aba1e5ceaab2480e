#pragma once

// The order matters: without it the debug build meets two definitions of fd_set.
#include <features.h>
#include <sys/types.h>
#include <sys/select.h>
#include <liburing.h>
#include <poll.h>
#include <sys/syscall.h>
#include <unistd.h>

// What the importer leaves out: macros with casts, and loops that need load-acquire.

enum {
    nt_cqe_more = IORING_CQE_F_MORE,
    nt_cqe_buffer = IORING_CQE_F_BUFFER,
    nt_cqe_buffer_shift = IORING_CQE_BUFFER_SHIFT,
    nt_sqe_buffer_select = 1u << IOSQE_BUFFER_SELECT_BIT,
    // Linux 6.15, which is newer than Debian 12's headers.
    nt_feature_no_iowait = 1u << 17,
    nt_enter_no_iowait = 1u << 7,
};

// liburing states its version only from 2.4 on.
static inline const char *nt_liburing_version(void)
{
#ifdef IO_URING_VERSION_MAJOR
#define NT_QUOTE(number) #number
#define NT_VERSION(major, minor) NT_QUOTE(major) "." NT_QUOTE(minor)
    return NT_VERSION(IO_URING_VERSION_MAJOR, IO_URING_VERSION_MINOR);
#else
    return "2.3 or older";
#endif
}

// Copies at most `max` completions out of the ring and releases their slots.
static inline unsigned nt_ring_pop_completions(struct io_uring *ring, struct io_uring_cqe *out, unsigned max)
{
    unsigned head = *ring->cq.khead;
    unsigned ready = io_uring_smp_load_acquire(ring->cq.ktail) - head;
    unsigned mask = *ring->cq.kring_mask;
    unsigned n = ready < max ? ready : max;
    for (unsigned i = 0; i < n; i++) {
        const struct io_uring_cqe *from = &ring->cq.cqes[(head + i) & mask];
        out[i].user_data = from->user_data;
        out[i].res = from->res;
        out[i].flags = from->flags;
    }
    io_uring_smp_store_release(ring->cq.khead, head + n);
    return n;
}

static inline unsigned nt_ring_ready(const struct io_uring *ring)
{
    return io_uring_smp_load_acquire(ring->cq.ktail) - *ring->cq.khead;
}

// Submits, and waits for a completion without counting as iowait. Before 2.10, liburing can't pass that flag.
// A negative timeout waits for ever.
static inline void nt_ring_wait_no_iowait(struct io_uring *ring, bool is_registered, int64_t timeout_ns)
{
    unsigned queued = io_uring_sq_ready(ring);
    if (queued == 0 && nt_ring_ready(ring) > 0) return;
    ring->sq.sqe_head = ring->sq.sqe_tail;
    io_uring_smp_store_release(ring->sq.ktail, ring->sq.sqe_tail);
    struct __kernel_timespec span = {timeout_ns / 1000000000, timeout_ns % 1000000000};
    struct io_uring_getevents_arg wait = {.ts = timeout_ns < 0 ? 0 : (uintptr_t)&span};
    unsigned flags = IORING_ENTER_GETEVENTS | IORING_ENTER_EXT_ARG | nt_enter_no_iowait;
    if (is_registered) flags |= IORING_ENTER_REGISTERED_RING;
    syscall(SYS_io_uring_enter, ring->enter_ring_fd, queued, 1, flags, &wait, sizeof wait);
}

// Sleeps in ppoll(2) until the ring has a completion. The ring must not defer its task work.
static inline void nt_ring_poll(struct io_uring *ring, int64_t timeout_ns)
{
    struct pollfd wanted = {ring->ring_fd, POLLIN, 0};
    struct __kernel_timespec span = {timeout_ns / 1000000000, timeout_ns % 1000000000};
    syscall(SYS_ppoll, &wanted, 1, timeout_ns < 0 ? NULL : &span, NULL, 0);
}
