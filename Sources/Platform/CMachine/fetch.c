#define _GNU_SOURCE
#include "fetch.h"

#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

// The part of libcurl's interface that is used. Its numbers never change: programs that were built with
// a library of 2006 run with today's.
enum {
    option_noprogress = 43,
    option_failonerror = 45,
    option_followlocation = 52,
    option_nosignal = 99,
    option_timeout_ms = 155,
    option_protocols = 181,
    option_writedata = 10001,
    option_url = 10002,
    option_errorbuffer = 10010,
    option_useragent = 10018,
    option_cainfo = 10065,
    option_writefunction = 20011,
    protocol_https = 2,
    error_size = 256,
};
static const int info_response_code = 0x200002;

struct curl {
    void *(*init)(void);
    int (*setopt)(void *, int, ...);
    int (*perform)(void *);
    int (*getinfo)(void *, int, ...);
    void (*cleanup)(void *);
    const char *(*text)(int);
};

struct document {
    unsigned char *bytes;
    size_t capacity;
    size_t count;
    int is_too_long;
};

static size_t take(const char *part, size_t size, size_t count, void *context) {
    struct document *document = context;
    size_t bytes = size * count;
    if (bytes > document->capacity - document->count) {
        document->is_too_long = 1;
        return 0;
    }
    memcpy(document->bytes + document->count, part, bytes);
    document->count += bytes;
    return bytes;
}

static int load(struct curl *curl) {
    int flags = RTLD_NOW | RTLD_LOCAL;
#if !__has_feature(address_sanitizer) && !__has_feature(thread_sanitizer)
    // It must use the system's OpenSSL, also where this executable has a static one.
    flags |= RTLD_DEEPBIND;
#endif
    void *library = dlopen("libcurl.so.4", flags);
    if (!library) return 0;
    curl->init = dlsym(library, "curl_easy_init");
    curl->setopt = dlsym(library, "curl_easy_setopt");
    curl->perform = dlsym(library, "curl_easy_perform");
    curl->getinfo = dlsym(library, "curl_easy_getinfo");
    curl->cleanup = dlsym(library, "curl_easy_cleanup");
    curl->text = dlsym(library, "curl_easy_strerror");
    return curl->init && curl->setopt && curl->perform && curl->getinfo && curl->cleanup && curl->text;
}

long machine_fetch(
    const char *url, long timeout_ms, unsigned char *document, size_t capacity, char *reason,
    size_t reason_capacity) {
    struct curl curl;
    if (!load(&curl)) {
        snprintf(reason, reason_capacity, "libcurl is not installed (apt install libcurl4)");
        return -1;
    }
    void *request = curl.init();
    if (!request) {
        snprintf(reason, reason_capacity, "libcurl can't start");
        return -1;
    }
    struct document into = {.bytes = document, .capacity = capacity};
    char error[error_size] = "";
    curl.setopt(request, option_url, url);
    curl.setopt(request, option_protocols, (long)protocol_https);
    curl.setopt(request, option_followlocation, 0L);
    curl.setopt(request, option_failonerror, 1L);
    curl.setopt(request, option_noprogress, 1L);
    curl.setopt(request, option_nosignal, 1L);
    curl.setopt(request, option_timeout_ms, timeout_ms);
    curl.setopt(request, option_useragent, "needletail");
    curl.setopt(request, option_errorbuffer, error);
    curl.setopt(request, option_writefunction, take);
    curl.setopt(request, option_writedata, &into);
    // As OpenSSL's own programs do: for a certificate authority of one's own.
    const char *authorities = getenv("SSL_CERT_FILE");
    if (authorities && *authorities) curl.setopt(request, option_cainfo, authorities);
    int result = curl.perform(request);
    long status = 0;
    curl.getinfo(request, info_response_code, &status);
    curl.cleanup(request);
    if (into.is_too_long) {
        snprintf(reason, reason_capacity, "it is longer than %zu bytes", capacity);
    } else if (result) {
        snprintf(reason, reason_capacity, "%s", *error ? error : curl.text(result));
    } else if (status != 200) {
        snprintf(reason, reason_capacity, "it answers %ld", status);
    } else {
        return (long)into.count;
    }
    return -1;
}
