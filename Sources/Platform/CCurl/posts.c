#define _GNU_SOURCE
#include "CCurl.h"

#include <dlfcn.h>
#include <endian.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

// The part of libcurl's interface that is used. Its numbers never change.
enum {
    option_postfieldsize = 60,
    option_nosignal = 99,
    option_timeout_ms = 155,
    option_protocols = 181,
    option_pipewait = 237,
    option_quick_exit = 322,
    option_writedata = 10001,
    option_url = 10002,
    option_proxy = 10004,
    option_useragent = 10018,
    option_httpheader = 10023,
    option_cainfo = 10065,
    option_capath = 10097,
    option_private = 10103,
    option_opensocketdata = 10164,
    option_copypostfields = 10165,
    option_writefunction = 20011,
    option_opensocketfunction = 20163,
    multi_maxconnects = 6,
    multi_socketdata = 10002,
    multi_timerdata = 10005,
    multi_socketfunction = 20001,
    multi_timerfunction = 20004,
    info_private = 0x100015,
    info_response_code = 0x200002,
    info_retry_after = 0x600039,
    protocol_http = 1,
    protocol_https = 2,
    poll_in = 1,
    poll_out = 2,
    poll_remove = 4,
    select_error = 4,
    error_connect = 7,
};

struct message {
    int kind;
    void *request;
    union {
        void *whatever;
        int result;
    };
};

struct address {
    int family, type, protocol;
    unsigned count;
    struct sockaddr address;
};

#define FUNCTIONS(F) \
    F(int, curl_global_init, long) \
    F(void *, curl_easy_init, void) \
    F(int, curl_easy_setopt, void *, int, ...) \
    F(int, curl_easy_getinfo, void *, int, ...) \
    F(void, curl_easy_cleanup, void *) \
    F(const char *, curl_easy_strerror, int) \
    F(void *, curl_slist_append, void *, const char *) \
    F(void, curl_slist_free_all, void *) \
    F(void *, curl_multi_init, void) \
    F(int, curl_multi_setopt, void *, int, ...) \
    F(int, curl_multi_add_handle, void *, void *) \
    F(int, curl_multi_remove_handle, void *, void *) \
    F(int, curl_multi_socket_action, void *, int, int, int *) \
    F(struct message *, curl_multi_info_read, void *, int *)

// The requests and the connections of webhooks, or of pushes.
struct pool {
    struct posts *posts;
    void *multi;
    // When libcurl wants to be called; 0: never.
    int64_t due_ms;
};

struct posts {
#define DECLARE(type, name, ...) type (*name)(__VA_ARGS__);
    FUNCTIONS(DECLARE)
    int is_loaded, epoll, waker;
    posts_check check;
    void *context;
    struct pool pools[2];
};

struct post {
    struct posts *posts;
    uint64_t number;
    int kind, refused_count, allowed_count;
    size_t reply_count;
    void *fields;
};

// A reply's body is read only so that its connection can be used again.
enum { reply_bytes_max = 64 << 10, idle_connections_max = 256, events_max = 256 };
static const uint64_t waker_tag = UINT64_MAX;

static int64_t now_ms(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000 + time.tv_nsec / 1000000;
}

static int watch(void *request, int socket, int what, void *context, void *unused) {
    struct pool *pool = context;
    struct epoll_event event = {
        .events = (what & poll_in ? EPOLLIN : 0) | (what & poll_out ? EPOLLOUT : 0),
        .data.u64 = (uint64_t)socket << 1 | (pool - pool->posts->pools)};
    int epoll = pool->posts->epoll;
    if (what == poll_remove) {
        epoll_ctl(epoll, EPOLL_CTL_DEL, socket, NULL);
    } else if (epoll_ctl(epoll, EPOLL_CTL_ADD, socket, &event)) {
        epoll_ctl(epoll, EPOLL_CTL_MOD, socket, &event);
    }
    return 0;
}

static int set_timer(void *multi, long timeout_ms, void *context) {
    ((struct pool *)context)->due_ms = timeout_ms < 0 ? 0 : now_ms() + timeout_ms;
    return 0;
}

static int open_socket(void *context, int purpose, struct address *to) {
    struct post *post = context;
    uint64_t words[2] = {0};
    if (to->family == AF_INET6) {
        memcpy(words, (char *)&to->address + offsetof(struct sockaddr_in6, sin6_addr), 16);
    } else if (to->family == AF_INET) {
        memset((char *)words + 10, 0xff, 2);
        memcpy((char *)words + 12, (char *)&to->address + offsetof(struct sockaddr_in, sin_addr), 4);
    } else {
        return -1;
    }
    struct posts *posts = post->posts;
    if (!posts->check(posts->context, post->kind, be64toh(words[0]), be64toh(words[1]), to->family == AF_INET6)) {
        post->refused_count++;
        return -1;
    }
    post->allowed_count++;
    return socket(to->family, to->type | SOCK_CLOEXEC, to->protocol);
}

static size_t discard(const char *part, size_t size, size_t count, void *context) {
    struct post *post = context;
    post->reply_count += size * count;
    return post->reply_count > reply_bytes_max ? 0 : size * count;
}

static int load(struct posts *posts) {
    int flags = RTLD_NOW | RTLD_LOCAL;
#if !__has_feature(address_sanitizer) && !__has_feature(thread_sanitizer)
    // It must use the system's OpenSSL, also where this executable has a static one.
    flags |= RTLD_DEEPBIND;
#endif
    void *library = dlopen("libcurl.so.4", flags);
    if (!library) return 0;
#define LOAD(type, name, ...) \
    if (!(posts->name = dlsym(library, #name))) return 0;
    FUNCTIONS(LOAD)
    if (posts->curl_global_init(3)) return 0;
    for (struct pool *pool = posts->pools; pool < posts->pools + 2; pool++) {
        pool->posts = posts;
        if (!pool->multi && !(pool->multi = posts->curl_multi_init())) return 0;
        posts->curl_multi_setopt(pool->multi, multi_socketfunction, watch);
        posts->curl_multi_setopt(pool->multi, multi_socketdata, pool);
        posts->curl_multi_setopt(pool->multi, multi_timerfunction, set_timer);
        posts->curl_multi_setopt(pool->multi, multi_timerdata, pool);
        posts->curl_multi_setopt(pool->multi, multi_maxconnects, (long)idle_connections_max);
    }
    return posts->is_loaded = 1;
}

struct posts *posts_make(int waker, posts_check check, void *context) {
    int epoll = epoll_create1(EPOLL_CLOEXEC);
    struct epoll_event event = {.events = EPOLLIN, .data.u64 = waker_tag};
    struct posts *posts = epoll_ctl(epoll, EPOLL_CTL_ADD, waker, &event) ? NULL : malloc(sizeof *posts);
    if (posts) {
        *posts = (struct posts){.epoll = epoll, .waker = waker, .check = check, .context = context};
    } else if (epoll >= 0) {
        close(epoll);
    }
    return posts;
}

static void release(struct posts *posts, void *request, struct post *post) {
    posts->curl_easy_cleanup(request);
    if (post) posts->curl_slist_free_all(post->fields);
    free(post);
}

const char *posts_start(
    struct posts *posts, uint64_t number, int kind, const char *url, const char *fields, const void *body,
    size_t body_count, long timeout_ms) {
    if (!posts->is_loaded && !load(posts)) return "libcurl is not installed (apt install libcurl4)";
    void *request = posts->curl_easy_init();
    struct post *post = calloc(1, sizeof *post);
    int has_failed = !request || !post;
    if (!has_failed) {
        *post = (struct post){.posts = posts, .number = number, .kind = kind};
        // Without this, libcurl waits for 100 Continue before a long body.
        post->fields = posts->curl_slist_append(NULL, "Expect:");
        has_failed = !post->fields;
        for (; *fields && !has_failed; fields += strlen(fields) + 1) {
            has_failed = !posts->curl_slist_append(post->fields, fields);
        }
#define SET(option, value) has_failed |= posts->curl_easy_setopt(request, option, value)
        SET(option_url, url);
        SET(option_protocols, (long)(kind & POSTS_SECURE ? protocol_https : protocol_http));
        SET(option_proxy, "");
        SET(option_opensocketfunction, open_socket);
        SET(option_opensocketdata, post);
        SET(option_nosignal, 1L);
        SET(option_timeout_ms, timeout_ms);
        SET(option_useragent, "needletail");
        SET(option_httpheader, post->fields);
        SET(option_postfieldsize, (long)body_count);
        SET(option_copypostfields, body_count ? body : "");
        SET(option_writefunction, discard);
        SET(option_writedata, post);
        SET(option_private, post);
        // Push services speak HTTP/2, so one connection does for many requests.
        SET(option_pipewait, (long)(kind == (POSTS_PUSH | POSTS_SECURE)));
        // libcurl keeps the authorities between connections only if they come from one file.
        SET(option_capath, NULL);
        const char *authorities = getenv("SSL_CERT_FILE");
        if (authorities && *authorities) SET(option_cainfo, authorities);
        // A timeout must not wait for a name server that does not answer. Older libraries lack this.
        posts->curl_easy_setopt(request, option_quick_exit, 1L);
    }
    if (has_failed || posts->curl_multi_add_handle(posts->pools[kind & POSTS_PUSH].multi, request)) {
        release(posts, request, post);
        return "libcurl refuses the request";
    }
    return NULL;
}

void posts_wait(struct posts *posts, int timeout_ms) {
    for (struct pool *pool = posts->pools; pool < posts->pools + 2; pool++) {
        int64_t left_ms = pool->due_ms - now_ms();
        if (pool->due_ms && left_ms < timeout_ms) timeout_ms = left_ms < 0 ? 0 : (int)left_ms;
    }
    struct epoll_event events[events_max];
    int count = epoll_wait(posts->epoll, events, events_max, timeout_ms), running;
    for (struct epoll_event *event = events; event < events + count; event++) {
        uint64_t tag = event->data.u64;
        if (tag == waker_tag) {
            (void)!read(posts->waker, &tag, sizeof tag);
            continue;
        }
        int what = (event->events & (EPOLLIN | EPOLLHUP) ? poll_in : 0) | (event->events & EPOLLOUT ? poll_out : 0)
            | (event->events & EPOLLERR ? select_error : 0);
        posts->curl_multi_socket_action(posts->pools[tag & 1].multi, (int)(tag >> 1), what, &running);
    }
    for (struct pool *pool = posts->pools; pool < posts->pools + 2; pool++) {
        if (!pool->due_ms || pool->due_ms > now_ms()) continue;
        // libcurl counts in microseconds. If it finds nothing due, it may not set the timer again.
        int64_t again_ms = pool->due_ms = now_ms() + 1;
        posts->curl_multi_socket_action(pool->multi, -1, 0, &running);
        if (!running && pool->due_ms == again_ms) pool->due_ms = 0;
    }
}

int posts_next(struct posts *posts, struct posts_result *result) {
    for (struct pool *pool = posts->pools; posts->is_loaded && pool < posts->pools + 2; pool++) {
        int left;
        struct message *message = posts->curl_multi_info_read(pool->multi, &left);
        if (!message) continue;
        void *request = message->request;
        struct post *post;
        posts->curl_easy_getinfo(request, info_private, &post);
        *result = (struct posts_result){
            .number = post->number,
            .is_refused = message->result == error_connect && post->refused_count && !post->allowed_count,
            .reason = posts->curl_easy_strerror(message->result)};
        posts->curl_easy_getinfo(request, info_response_code, &result->status);
        posts->curl_easy_getinfo(request, info_retry_after, &result->retry_after_s);
        posts->curl_multi_remove_handle(pool->multi, request);
        release(posts, request, post);
        return 1;
    }
    return 0;
}
