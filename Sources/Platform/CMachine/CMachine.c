#define _GNU_SOURCE
#include "CMachine.h"

#include <errno.h>
#include <fcntl.h>
#include <stddef.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

int nt_accept(int listener)
{
    return accept4(listener, 0, 0, SOCK_CLOEXEC);
}

int nt_send_datagram(const char *path, const char *text, int attached)
{
    struct sockaddr_un to = {.sun_family = AF_UNIX};
    size_t length = strlen(path);
    if (length >= sizeof to.sun_path) return ENAMETOOLONG;
    memcpy(to.sun_path, path, length);
    if (path[0] == '@') to.sun_path[0] = 0;

    struct iovec body = {(void *)text, strlen(text)};
    struct msghdr message = {
        .msg_name = &to, .msg_namelen = offsetof(struct sockaddr_un, sun_path) + length, .msg_iov = &body, .msg_iovlen = 1};
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof attached)] = {0};
    if (attached >= 0) {
        message.msg_control = control;
        message.msg_controllen = sizeof control;
        struct cmsghdr *head = CMSG_FIRSTHDR(&message);
        *head = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof attached), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
        memcpy(CMSG_DATA(head), &attached, sizeof attached);
    }

    int fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (fd < 0) return errno;
    int failure = sendmsg(fd, &message, MSG_NOSIGNAL) < 0 ? errno : 0;
    close(fd);
    return failure;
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
