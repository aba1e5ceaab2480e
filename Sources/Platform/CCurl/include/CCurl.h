#pragma once

#include <stddef.h>
#include <stdint.h>

// Many POST requests at once, through a libcurl that is loaded at the first request. Only `posts_wait`
// blocks. All calls come from one thread.
struct posts;

// The kind of a request. Pushes never share a connection with webhooks, which may go to more addresses.
enum { POSTS_PUSH = 1, POSTS_SECURE = 2 };

// Called before each connection. An IPv4 address comes in its mapped form. Returns 0 to refuse it.
typedef int (*posts_check)(void *context, int kind, uint64_t high, uint64_t low, int is_ipv6);

// `waker` is an eventfd that ends `posts_wait`. NULL: there is no descriptor or no memory.
struct posts *posts_make(int waker, posts_check check, void *context);

// `fields` are header lines, each ended by a zero byte, and then an empty one. Everything is copied.
// Returns NULL, or why the request could not begin.
const char *posts_start(
    struct posts *, uint64_t number, int kind, const char *url, const char *fields, const void *body,
    size_t body_count, long timeout_ms);

void posts_wait(struct posts *, int timeout_ms);

struct posts_result {
    uint64_t number;
    // 0 without a reply. Then `is_refused` or `reason` says why.
    long status;
    // 0 without a Retry-After field.
    int64_t retry_after_s;
    int is_refused;
    // Lives as long as the process.
    const char *reason;
};

// Takes a request that has ended. 0: there is none.
int posts_next(struct posts *, struct posts_result *);
