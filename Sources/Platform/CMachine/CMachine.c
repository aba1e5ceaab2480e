#define _GNU_SOURCE
#include "CMachine.h"

#include <fcntl.h>
#include <sys/socket.h>
#include <sys/stat.h>

int nt_accept(int listener)
{
    return accept4(listener, 0, 0, SOCK_CLOEXEC);
}

int nt_file_birth(const char *path, unsigned long long *inode, long long *birth_ns)
{
    struct statx facts;
    if (statx(AT_FDCWD, path, 0, STATX_INO | STATX_BTIME | STATX_CTIME, &facts) != 0) return -1;
    struct statx_timestamp time = facts.stx_mask & STATX_BTIME ? facts.stx_btime : facts.stx_ctime;
    *inode = facts.stx_ino;
    *birth_ns = time.tv_sec * 1000000000LL + time.tv_nsec;
    return 0;
}
