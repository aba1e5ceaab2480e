// An allocator for C libraries that knows for whom each block was taken.
//
// OpenSSL gets it when the process starts. libcurl gets it when it is loaded.
// See docs/internals/decisions/0062.
#pragma once

#include <stdbool.h>
#include <stddef.h>

// Counts the bytes of the blocks that were taken for it and are not freed yet.
//
// One thread at a time owns a meter: only that one may enter it, read it or release
// it. Any thread may free its blocks, also after it was released. So a library may keep a
// block in a cache that all threads share.
typedef struct nt_meter nt_meter;

// NULL: out of memory.
nt_meter *nt_meter_new(void);
// It must not be the current meter.
void nt_meter_release(nt_meter *meter);

// What the heap gives up for the meter's blocks, with their headers.
size_t nt_meter_bytes(const nt_meter *meter);

// Makes `meter` the current meter of this thread, and returns the previous one. NULL counts nothing.
nt_meter *nt_meter_enter(nt_meter *meter);

// As in the C library, for the current meter. A block that is resized moves to that meter too.
void *nt_meter_malloc(size_t size);
void *nt_meter_calloc(size_t count, size_t size);
void *nt_meter_realloc(void *block, size_t size);
char *nt_meter_strdup(const char *text);
void nt_meter_free(void *block);

// False: OpenSSL had allocated before this program's start, so it keeps its own allocator.
bool nt_meter_counts_openssl(void);

// Loads a shared library that uses OpenSSL, as `dlopen` does. An executable with a static OpenSSL
// gets a second one that way, the system's, which is metered too.
void *nt_meter_load_library(const char *name);
