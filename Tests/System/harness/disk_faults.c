/*
 * Makes the disk below a process fail on demand: preloaded by Tests/System/storage/test_disk_faults.py.
 *
 * The file named by DISK_FAULTS is mapped; each call below has two words in it, a countdown and an
 * errno. With every call on a file of a journal a countdown above 0 goes down, and at 1 the calls
 * fail, and go on failing until the word is set to 0. An errno of 0 means: do only a part.
 * An errno of HANG makes a sync wait instead. CLUSTER_SYNC is the sync of the cluster file.
 * UPLOAD_SYNC is that of an uploaded file. An errno of SLOW makes a sync take 0.1 s longer.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/types.h>
#include <unistd.h>

enum call { PWRITE, SYNC, ALLOCATE, CLUSTER_SYNC, UPLOAD_SYNC, CALLS };
enum { HANG = -2, SLOW = -3 };

struct fault {
    _Atomic int countdown;
    _Atomic int error;
    _Atomic int hits;
    int padding;
};

static struct fault *faults;

__attribute__((constructor)) static void map(void) {
    const char *path = getenv("DISK_FAULTS");
    int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *memory =
        mmap(NULL, CALLS * sizeof(struct fault), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    if (memory != MAP_FAILED) faults = memory;
}

static int is_target(enum call call, int fd) {
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t count = readlink(link, path, sizeof path - 1);
    if (count <= 0) return 0;
    path[count] = 0;
    if (call == UPLOAD_SYNC) return strstr(path, "/uploads/") != NULL;
    return strstr(path, call == CLUSTER_SYNC ? "/cluster.new" : "/journal/") != NULL;
}

/* The error to answer with, 0 for a part only, -1 for none. */
static int fails(enum call call, int fd) {
    if (!faults || atomic_load(&faults[call].countdown) == 0 || !is_target(call, fd)) return -1;
    struct fault *fault = &faults[call];
    int left = atomic_load(&fault->countdown);
    while (left > 1 && !atomic_compare_exchange_weak(&fault->countdown, &left, left - 1)) {}
    if (left != 1) return -1;
    atomic_fetch_add(&fault->hits, 1);
    return atomic_load(&fault->error);
}

#define REAL(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))

static ssize_t write_some(int fd, const void *bytes, size_t count, off_t offset) {
    static __typeof__(pwrite) *real;
    if (!real) real = REAL(pwrite);
    /* A write can hang as a sync can. */
    int error;
    while ((error = fails(PWRITE, fd)) == HANG) usleep(100000);
    if (error > 0) {
        errno = error;
        return -1;
    }
    if (error == 0 && count > 1) count = 1 + count / 3;
    return real(fd, bytes, count, offset);
}

ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    return write_some(fd, bytes, count, offset);
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off_t offset) {
    return write_some(fd, bytes, count, offset);
}

static int sync_with(int (*real)(int), enum call call, int fd) {
    int error;
    while ((error = fails(call, fd)) == HANG) usleep(100000);
    if (error == SLOW) usleep(100000);
    if (error > 0) {
        errno = error;
        return -1;
    }
    return real(fd);
}

int fdatasync(int fd) {
    static __typeof__(fdatasync) *real;
    if (!real) real = REAL(fdatasync);
    return sync_with(real, SYNC, fd);
}

int fsync(int fd) {
    static __typeof__(fsync) *real;
    if (!real) real = REAL(fsync);
    return sync_with(real, is_target(UPLOAD_SYNC, fd) ? UPLOAD_SYNC : CLUSTER_SYNC, fd);
}

static int allocate(int fd, off_t from, off_t count) {
    static __typeof__(posix_fallocate) *real;
    if (!real) real = REAL(posix_fallocate);
    int error = fails(ALLOCATE, fd);
    return error > 0 ? error : real(fd, from, count);
}

int posix_fallocate(int fd, off_t from, off_t count) { return allocate(fd, from, count); }
int posix_fallocate64(int fd, off_t from, off_t count) { return allocate(fd, from, count); }
