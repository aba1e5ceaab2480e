import Glibc
import NodeAccess

/// One connection to a server, as a stream of bytes.
final class Link {
    enum ReceiveResult: Equatable {
        case bytes([UInt8])
        case closed(String)
        case interrupted
        case nothing
    }

    private let fd: Int32
    private var secured: SecureLink?

    private static let connectTimeoutSeconds = 5

    private init(fd: Int32) { self.fd = fd }

    deinit { close(fd) }

    /// Connects, with TLS if there are options for it. `offer` is the protocol for ALPN.
    static func open(host: String, port: UInt16, tls: TLSOptions?, offer: String? = nil) -> Result<
        Link, LinkFailure
    > {
        let opened = openSocket(host: host, port: port)
        guard let tls, case .success(let link) = opened else { return opened }
        do throws(AccessFailure) {
            link.secured = try SecureLink(link.fd, client: TLSClient(tls, host: host, offer: offer))
            return opened
        } catch {
            return .failure(LinkFailure("\(error)"))
        }
    }

    private static func openSocket(host: String, port: UInt16) -> Result<Link, LinkFailure> {
        var hints = unsafe addrinfo()
        unsafe hints.ai_family = AF_UNSPEC
        unsafe hints.ai_socktype = Int32(SOCK_STREAM.rawValue)
        var found: UnsafeMutablePointer<addrinfo>? = nil
        let outcome = unsafe getaddrinfo(host, String(port), &hints, &found)
        guard outcome == 0 else {
            return .failure(LinkFailure(unsafe String(cString: gai_strerror(outcome))))
        }
        defer { unsafe freeaddrinfo(found) }
        var reason = "no address"
        var next = unsafe found
        while let address = unsafe next {
            unsafe next = address.pointee.ai_next
            let fd = unsafe socket(
                address.pointee.ai_family,
                Int32(SOCK_STREAM.rawValue) | Int32(SOCK_CLOEXEC.rawValue), 0)
            guard fd >= 0 else {
                reason = errorText(of: errno)
                continue
            }
            var limit = timeval(tv_sec: connectTimeoutSeconds, tv_usec: 0)
            unsafe setsockopt(
                fd, SOL_SOCKET, SO_SNDTIMEO, &limit, socklen_t(MemoryLayout<timeval>.size))
            var on: Int32 = 1
            let size = socklen_t(MemoryLayout<Int32>.size)
            unsafe setsockopt(fd, Int32(IPPROTO_TCP), TCP_NODELAY, &on, size)
            unsafe setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &on, size)
            if unsafe connect(fd, address.pointee.ai_addr, address.pointee.ai_addrlen) == 0 {
                var none = timeval(tv_sec: 0, tv_usec: 0)
                unsafe setsockopt(
                    fd, SOL_SOCKET, SO_SNDTIMEO, &none, socklen_t(MemoryLayout<timeval>.size))
                return .success(Link(fd: fd))
            }
            reason = errno == EINPROGRESS ? "Connection timed out" : errorText(of: errno)
            close(fd)
        }
        return .failure(LinkFailure(reason))
    }

    static func errorText(of code: Int32) -> String { unsafe String(cString: strerror(code)) }

    func send(_ bytes: [UInt8]) -> Bool {
        var rest = bytes[...]
        while !rest.isEmpty {
            guard let count = sendWithoutBlocking(rest) else { return false }
            rest = rest.dropFirst(count)
            var wanted = pollfd(fd: fd, events: Int16(POLLOUT), revents: 0)
            if count == 0 { _ = unsafe poll(&wanted, 1, -1) }
        }
        return true
    }

    /// Sends without blocking. Returns the number of bytes sent; nil if the connection is lost.
    func sendWithoutBlocking(_ bytes: ArraySlice<UInt8>) -> Int? {
        if bytes.isEmpty { return 0 }
        if let secured { return secured.sendWithoutBlocking(bytes) }
        let count = unsafe bytes.withUnsafeBytes { all in
            unsafe Glibc.send(
                fd, all.baseAddress.unsafelyUnwrapped, all.count,
                Int32(MSG_NOSIGNAL) | Int32(MSG_DONTWAIT))
        }
        if count < 0, errno == EAGAIN || errno == EINTR { return 0 }
        return count > 0 ? count : nil
    }

    /// Waits until the socket is writable or readable.
    func waitToSend() {
        var wanted = pollfd(fd: fd, events: Int16(POLLIN | POLLOUT), revents: 0)
        _ = unsafe poll(&wanted, 1, -1)
    }

    /// Waits at most `limit` milliseconds for input (negative: no limit).
    func receive(withinMs limit: Int32 = -1) -> ReceiveResult {
        var wanted = [
            pollfd(fd: fd, events: Int16(POLLIN), revents: 0),
            pollfd(fd: Interrupt.descriptor, events: Int16(POLLIN), revents: 0),
        ]
        while true {
            if let secured, secured.hasPending { return secured.receive() }
            let ready = unsafe poll(&wanted, 2, limit)
            if ready < 0, errno == EINTR { continue }
            if wanted[1].revents != 0 {
                Interrupt.clearPending()
                return .interrupted
            }
            guard ready > 0 else { return .nothing }
            if let secured {
                let received = secured.receive()
                if received == .nothing { continue }
                return received
            }
            var piece = [UInt8](repeating: 0, count: 1 << 16)
            let count = unsafe recv(fd, &piece, piece.count, 0)
            if count < 0, errno == EINTR { continue }
            if count == 0 { return .closed("Server closed the connection") }
            guard count > 0 else { return .closed(Self.errorText(of: errno)) }
            return .bytes(Array(piece[..<count]))
        }
    }

    /// Whether the server has closed the connection while it was idle.
    var isClosed: Bool {
        if let secured { return secured.isClosed }
        var byte: UInt8 = 0
        let count = unsafe recv(fd, &byte, 1, Int32(MSG_PEEK) | Int32(MSG_DONTWAIT))
        return count == 0 || (count < 0 && errno != EAGAIN && errno != EINTR)
    }
}

struct LinkFailure: Error, Equatable {
    let reason: String

    init(_ reason: String) { self.reason = reason }
}
