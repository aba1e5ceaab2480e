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
    } request;
    memset(&request, 0, sizeof request);
    request.head.nlmsg_len = sizeof request;
    request.head.nlmsg_type = SOCK_DIAG_BY_FAMILY;
    request.head.nlmsg_flags = NLM_F_REQUEST;
    request.body.sdiag_protocol = IPPROTO_TCP;
    request.body.idiag_states = ~0u;
    // The client's end of the connection: what is its own there is our peer here.
    request.body.sdiag_family =
        put(&peer, request.body.id.idiag_src, &request.body.id.idiag_sport);
    put(&own, request.body.id.idiag_dst, &request.body.id.idiag_dport);
    request.body.id.idiag_cookie[0] = INET_DIAG_NOCOOKIE;
    request.body.id.idiag_cookie[1] = INET_DIAG_NOCOOKIE;

    int netlink = socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG);
    if (netlink < 0) return -errno;
    long user = -EPROTO;
    struct {
        struct nlmsghdr head;
        struct inet_diag_msg body;
        char more[512];
    } reply;
    // The kernel answers such a request before send returns.
    ssize_t count = send(netlink, &request, sizeof request, 0);
    if (count >= 0) count = recv(netlink, &reply, sizeof reply, MSG_DONTWAIT);
    if (count < 0) {
        user = -errno;
    } else if (count >= (ssize_t)(sizeof reply.head + sizeof reply.body)) {
        if (reply.head.nlmsg_type == SOCK_DIAG_BY_FAMILY) {
            // The kernel reports a closed socket as root's, and a listener in place of one that is gone.
            int isOpen = reply.body.idiag_inode != 0 && reply.body.idiag_state != TCP_LISTEN;
            user = isOpen ? (long)reply.body.idiag_uid : -ENOTCONN;
        } else if (reply.head.nlmsg_type == NLMSG_ERROR) {
            int error;
            memcpy(&error, &reply.body, sizeof error);
            if (error < 0) user = error;
        }
    }
    close(netlink);
    return user;
}
