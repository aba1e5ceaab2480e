#pragma once

#include <stddef.h>

// Fetches a document over HTTPS with the system's libcurl, which is loaded when it is first needed: a
// node that fetches nothing neither needs the library nor pays for it. Blocks for `timeout_ms` at most,
// follows no redirect, and takes no more than `capacity` bytes.
//
// Returns how many bytes were written to `document`, or -1; then `reason` says why.
long machine_fetch(
    const char *url, long timeout_ms, unsigned char *document, size_t capacity, char *reason,
    size_t reason_capacity);
