import CMachine
import Glibc

/// A host and port as people write them, resolved: `127.0.0.1:6660`, `[::1]:6660`,
/// `localhost:6660`.
public struct SocketAddress: Sendable {
    var storage: sockaddr_storage
    var length: socklen_t

    /// Numeric addresses and names; a name that has several addresses gives the first.
    public static func resolve(host: String, port: UInt16) throws(SystemError) -> SocketAddress {
        var hints = unsafe addrinfo()
        unsafe hints.ai_family = AF_UNSPEC
        unsafe hints.ai_socktype = Int32(SOCK_STREAM.rawValue)
        unsafe hints.ai_flags = Int32(AI_PASSIVE) | Int32(AI_NUMERICSERV)
        var found: UnsafeMutablePointer<addrinfo>? = nil
        let result = unsafe getaddrinfo(host, String(port), &hints, &found)
        guard result == 0, let first = unsafe found else {
            let code = result == EAI_SYSTEM ? errno : EADDRNOTAVAIL
            throw SystemError(
                "resolve \(host)", code, hint: "give an address such as 127.0.0.1 or [::1]")
        }
        defer { unsafe freeaddrinfo(found) }
        var address = unsafe SocketAddress(
            storage: sockaddr_storage(), length: first.pointee.ai_addrlen)
        unsafe withUnsafeMutableBytes(of: &address.storage) { bytes in
            unsafe bytes.copyMemory(
                from: UnsafeRawBufferPointer(
                    start: first.pointee.ai_addr, count: Int(first.pointee.ai_addrlen)))
        }
        return address
    }

    /// The address of a connected socket's peer; nil if the peer is gone.
    public static func peer(of fd: Int32) -> SocketAddress? {
        unsafe query { unsafe getpeername(fd, $0, $1) }
    }

    /// Our end of a socket.
    public static func local(of fd: Int32) -> SocketAddress? {
        unsafe query { unsafe getsockname(fd, $0, $1) }
    }

    /// Whether both ends of a connection have the same address. Its bytes then cross no network.
    public static func hasSameHostAtBothEnds(_ fd: Int32) -> Bool {
        guard let local = local(of: fd), let peer = peer(of: fd) else { return false }
        return local.with(port: peer.port).text == peer.text
    }

    /// Starts a non-blocking connect. The socket becomes writable once the connect has succeeded or
    /// failed (SO_ERROR). The caller closes it. `source` chooses among the machine's addresses.
    public func startConnecting(from source: SocketAddress? = nil) throws(SystemError) -> Int32 {
        let kind = SOCK_STREAM.rawValue | SOCK_CLOEXEC.rawValue | SOCK_NONBLOCK.rawValue
        let fd = socket(Int32(storage.ss_family), Int32(kind), 0)
        guard fd >= 0 else { throw SystemError("socket", errno, hint: "raise ulimit -n") }
        SocketOption.enable(TCP_NODELAY, level: Int32(IPPROTO_TCP), on: fd)
        guard source?.bind(fd) != false, connect(fd) || errno == EINPROGRESS else {
            let code = errno
            close(fd)
            throw SystemError("connect \(text)", code)
        }
        return fd
    }

    /// The same host with another port.
    public func with(port: UInt16) -> SocketAddress {
        var address = self
        unsafe withUnsafeMutableBytes(of: &address.storage) {
            unsafe $0.storeBytes(of: port.bigEndian, toByteOffset: 2, as: UInt16.self)
        }
        return address
    }

    /// False: `errno` says why not.
    public func bind(_ fd: Int32) -> Bool {
        unsafe withSockaddr {
            unsafe Glibc.bind(fd, $0, length) == 0
        }
    }

    private func withSockaddr<Result>(_ body: (UnsafePointer<sockaddr>) -> Result) -> Result {
        unsafe withUnsafePointer(to: storage) {
            unsafe $0.withMemoryRebound(to: sockaddr.self, capacity: 1, body)
        }
    }

    private static func query(
        using getName: (UnsafeMutablePointer<sockaddr>, UnsafeMutablePointer<socklen_t>) -> Int32
    ) -> SocketAddress? {
        var address = SocketAddress(
            storage: sockaddr_storage(), length: socklen_t(MemoryLayout<sockaddr_storage>.size))
        var length = address.length
        let result = unsafe withUnsafeMutablePointer(to: &address.storage) { pointer in
            unsafe pointer.withMemoryRebound(to: sockaddr.self, capacity: 1) {
                unsafe getName($0, &length)
            }
        }
        address.length = length
        return result == 0 ? address : nil
    }

    /// True where only this machine can reach it.
    public var isLoopback: Bool {
        unsafe withUnsafeBytes(of: storage) { bytes in
            switch Int32(storage.ss_family) {
            case AF_INET: return unsafe bytes[4] == 127
            case AF_INET6:
                for offset in 8..<23 where unsafe bytes[offset] != 0 { return false }
                return unsafe bytes[23] == 1
            default: return false
            }
        }
    }

    public var port: UInt16 {
        unsafe withUnsafeBytes(of: storage) { bytes in
            unsafe UInt16(bytes[2]) << 8 | UInt16(bytes[3])
        }
    }

    /// `host:port`, an IPv6 host in brackets.
    public var text: String {
        var host = [CChar](repeating: 0, count: Int(NI_MAXHOST))
        let result = unsafe withSockaddr { address in
            unsafe getnameinfo(
                address, length, &host, socklen_t(host.count), nil, 0, Int32(NI_NUMERICHOST))
        }
        guard result == 0 else { return "?:\(port)" }
        let bytes = host.prefix { $0 != 0 }.map { UInt8(bitPattern: $0) }
        let name = String(decoding: bytes, as: UTF8.self)
        return Int32(storage.ss_family) == AF_INET6 ? "[\(name)]:\(port)" : "\(name):\(port)"
    }
}

/// A listening TCP socket. It is closed when this value is destroyed.
public struct Listener: ~Copyable {
    /// The most connections queued while nobody accepts, as in a restart. The kernel caps this
    /// at net.core.somaxconn.
    private static let backlog: Int32 = 65_535

    public let fd: Int32
    /// The bound address. For port 0, it has the port that the kernel chose.
    public let address: SocketAddress

    /// `pause` waits between retries while the address is in use.
    public static func listen(
        on address: SocketAddress, pause: (_ milliseconds: Int) -> Void = sleep
    ) throws(SystemError) -> Listener {
        let name = address.text
        let fd = socket(
            Int32(address.storage.ss_family),
            Int32(SOCK_STREAM.rawValue) | Int32(SOCK_CLOEXEC.rawValue), 0)
        guard fd >= 0 else { throw SystemError("socket", errno, hint: "raise ulimit -n") }
        // A restart must not wait for the connections of the last run to leave TIME_WAIT. Two
        // listeners on one port stay impossible: SO_REUSEPORT is not set.
        SocketOption.enable(SO_REUSEADDR, level: SOL_SOCKET, on: fd)
        // Accepted sockets inherit TCP_NODELAY. We batch replies, so the kernel need not.
        SocketOption.enable(TCP_NODELAY, level: Int32(IPPROTO_TCP), on: fd)
        if let code = bindWithRetry(fd, to: address, pause: pause) {
            close(fd)
            throw SystemError("bind \(name)", code, hint: hint(forBindError: code))
        }
        guard Glibc.listen(fd, backlog) == 0 else {
            let code = errno
            close(fd)
            throw SystemError("listen on \(name)", code, hint: "choose another port")
        }
        return Listener(fd: fd, address: SocketAddress.local(of: fd) ?? address)
    }

    /// Takes over the listening socket of an earlier process.
    public static func adopt(_ fd: Int32, at address: SocketAddress) throws(SystemError) -> Listener
    {
        // The epoll driver leaves it non-blocking, and net.core.somaxconn may have changed.
        guard fcntl(fd, F_SETFD, FD_CLOEXEC) == 0, fcntl(fd, F_SETFL, 0) == 0,
            Glibc.listen(fd, backlog) == 0
        else { throw SystemError("listen on \(address.text)", errno) }
        return Listener(fd: fd, address: address)
    }

    private init(fd: Int32, address: SocketAddress) {
        self.fd = fd
        self.address = address
    }

    /// Binds, and returns the errno on failure. It retries while the address is in use: the kernel
    /// tears down an io_uring some time after its process ends, and the listener lives until then.
    /// A restart right after a kill must not fail for that reason.
    private static func bindWithRetry(
        _ fd: Int32, to address: SocketAddress, pause: (_ milliseconds: Int) -> Void
    ) -> Int32? {
        var attemptsLeft = inUseMs / inUsePauseMs
        while true {
            if address.bind(fd) { return nil }
            guard errno == EADDRINUSE, attemptsLeft > 0 else { return errno }
            attemptsLeft -= 1
            pause(inUsePauseMs)
        }
    }

    /// A non-blocking listener for one expected client, on the first of `ports` that is free. Port 0
    /// lets the kernel choose. It never waits. The caller closes it.
    public static func listenForOneClient(
        on host: SocketAddress, ports: some Sequence<UInt16>
    ) -> (fd: Int32, port: UInt16)? {
        let kind = SOCK_STREAM.rawValue | SOCK_CLOEXEC.rawValue | SOCK_NONBLOCK.rawValue
        for port in ports {
            let fd = socket(Int32(host.storage.ss_family), Int32(kind), 0)
            guard fd >= 0 else { return nil }
            SocketOption.enable(SO_REUSEADDR, level: SOL_SOCKET, on: fd)
            SocketOption.enable(TCP_NODELAY, level: Int32(IPPROTO_TCP), on: fd)
            if host.with(port: port).bind(fd), Glibc.listen(fd, oneClientBacklog) == 0,
                let bound = SocketAddress.local(of: fd)
            {
                return (fd, bound.port)
            }
            close(fd)
        }
        return nil
    }

    /// The kernel queues one client more than this for a listener that expects one client.
    public static let oneClientBacklog: Int32 = 8

    /// The next client that waits at a non-blocking listener.
    public static func accept(from fd: Int32) -> Int32? {
        let client = nt_accept(fd)
        return client >= 0 ? client : nil
    }

    /// Makes TCP's urgent byte a part of the socket's input. Otherwise the kernel drops it.
    public static func enableInlineUrgentData(on fd: Int32) {
        SocketOption.enable(SO_OOBINLINE, level: SOL_SOCKET, on: fd)
    }

    public static func sleep(milliseconds: Int) {
        usleep(useconds_t(milliseconds * 1000))
    }

    /// How long to retry before concluding that another process owns the address.
    private static let inUseMs = 1000
    private static let inUsePauseMs = 5

    private static func hint(forBindError code: Int32) -> String {
        switch code {
        case EADDRINUSE: "another process listens there: stop it or choose another port"
        case EACCES: "ports below 1024 need CAP_NET_BIND_SERVICE: choose a higher one"
        case EADDRNOTAVAIL: "this machine has no such address: choose one of its own, or 0.0.0.0"
        default: "choose another address"
        }
    }

    /// Transfers ownership of the descriptor to the caller, who must close it.
    public consuming func takeDescriptor() -> Int32 {
        let fd = fd
        discard self
        return fd
    }

    deinit { close(fd) }
}

extension SocketAddress {
    /// Creates a socket for connecting to this address. Returns -1 on failure.
    public func makeSocket() -> Int32 {
        socket(
            Int32(storage.ss_family), Int32(SOCK_STREAM.rawValue) | Int32(SOCK_CLOEXEC.rawValue), 0)
    }

    /// Connects a socket, blocking until the attempt ends.
    public func connect(_ fd: Int32) -> Bool {
        unsafe withSockaddr { address in
            unsafe Glibc.connect(fd, address, length) == 0
        }
    }
}
