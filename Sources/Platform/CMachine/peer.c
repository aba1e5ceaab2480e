#define _GNU_SOURCE
#include "parts.h"

#include <errno.h>
#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

// An address as the kernel's tables have it: IPv4 clients of an IPv6 listener are found under IPv4.
static int put(const struct sockaddr_storage *from, uint32_t address[4], uint16_t *port) {
    memset(address, 0, 16);
    if (from->ss_family == AF_INET) {
        const struct sockaddr_in *v4 = (const void *)from;
        address[0] = v4->sin_addr.s_addr;
        *port = v4->sin_port;
        return AF_INET;
    }
    const struct sockaddr_in6 *v6 = (const void *)from;
    *port = v6->sin6_port;
    if (IN6_IS_ADDR_V4MAPPED(&v6->sin6_addr)) {
        memcpy(address, (const char *)&v6->sin6_addr + 12, 4);
        return AF_INET;
    }
    memcpy(address, &v6->sin6_addr, 16);
    return AF_INET6;
}

long machine_peer_user(int socket_) {
    struct sockaddr_storage peer, own;
    socklen_t peer_size = sizeof peer, own_size = sizeof own;
    if (getpeername(socket_, (struct sockaddr *)&peer, &peer_size)) return -errno;
    if (getsockname(socket_, (struct sockaddr *)&own, &own_size)) return -errno;
    if (peer.ss_family != AF_INET && peer.ss_family != AF_INET6) return -EAFNOSUPPORT;

    struct {
        struct nlmsghdr head;
        struct inet_diag_req_v2 body;
    } question;
    memset(&question, 0, sizeof question);
    question.head.nlmsg_len = sizeof question;
    question.head.nlmsg_type = SOCK_DIAG_BY_FAMILY;
    question.head.nlmsg_flags = NLM_F_REQUEST;
    question.body.sdiag_protocol = IPPROTO_TCP;
    question.body.idiag_states = ~0u;
    // The client's end of the connection: what is its own there is our peer here.
    question.body.sdiag_family =
        put(&peer, question.body.id.idiag_src, &question.body.id.idiag_sport);
    put(&own, question.body.id.idiag_dst, &question.body.id.idiag_dport);
    question.body.id.idiag_cookie[0] = INET_DIAG_NOCOOKIE;
    question.body.id.idiag_cookie[1] = INET_DIAG_NOCOOKIE;

    int netlink = socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG);
    if (netlink < 0) return -errno;
    long user = -EPROTO;
    struct {
        struct nlmsghdr head;
        struct inet_diag_msg body;
        char more[512];
    } answer;
    // The kernel answers such a question before send returns.
    ssize_t count = send(netlink, &question, sizeof question, 0);
    if (count >= 0) count = recv(netlink, &answer, sizeof answer, MSG_DONTWAIT);
    if (count < 0) {
        user = -errno;
    } else if (count >= (ssize_t)(sizeof answer.head + sizeof answer.body)) {
        if (answer.head.nlmsg_type == SOCK_DIAG_BY_FAMILY) {
            // The kernel reports a closed socket as root's, and a listener in place of one that is gone.
            int isOpen = answer.body.idiag_inode != 0 && answer.body.idiag_state != TCP_LISTEN;
            user = isOpen ? (long)answer.body.idiag_uid : -ENOTCONN;
        } else if (answer.head.nlmsg_type == NLMSG_ERROR) {
            int error;
            memcpy(&error, &answer.body, sizeof error);
            if (error < 0) user = error;
        }
    }
    close(netlink);
    return user;
}
