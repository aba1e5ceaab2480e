import CMachine
import Glibc
import Machine
import NodeAccess

/// The server under measurement: where it is, and how connections to it are made.
struct Peer: Sendable {
    private var address: SocketAddress
    /// How many source addresses connections are spread over; 1 leaves it to the kernel.
    ///
    /// One address has some 28,000 ports to one server, and each that closes is held for a minute.
    /// On loopback, all of 127.0.0.0/8 can serve as source addresses, which avoids a shortage.
    let sources: Int
    let host: String
    /// nil: plain text.
    var tls: TLSOptions?
    /// How many connections `openConnections(indices:…)` should be given at a time.
    var batchSize = 1

    /// Over a network, 5,000 connections would take minutes if each waited for the one before.
    static let batchSizeOverNetwork = 100
    /// A connect that takes longer than this has failed: the server's queue is full.
    private static let connectTimeoutSeconds = 5
    private static let bindAddressNoPort: Int32 = 24

    static func resolve(host: String, port: UInt16, sources: Int) throws(SystemError) -> Peer {
        guard let address = try? SocketAddress.resolve(host: host, port: port) else {
            throw SystemError(
                "no address for \(OptionValues.quoted(host))", 0,
                hint: "check the name, or give an address such as 127.0.0.1:6660")
        }
        if sources > 1, !address.text.hasPrefix("127.") {
            throw SystemError(
                "--sources \(sources)", EADDRNOTAVAIL,
                hint: "only a target in 127.0.0.0/8 can be reached from many addresses")
        }
        return Peer(address: address, sources: sources, host: host)
    }

    func with(port: UInt16) -> Peer {
        var peer = self
        peer.address = address.with(port: port)
        return peer
    }

    var isListening: Bool {
        guard let fd = try? connect(sourceIndex: 0) else { return false }
        close(fd)
        return true
    }

    /// Whether the address is one of this machine's. A tunnel or a proxy may still lead elsewhere.
    var isOnThisMachine: Bool {
        if address.isLoopback { return true }
        let fd = address.makeSocket()
        defer { close(fd) }
        return address.with(port: 0).bind(fd)
    }

    /// Makes a connection, and then its TLS session at `index`.
    func openConnection(sourceIndex: Int, index: Int, secure: SecureConnections?)
        throws(SystemError) -> Int32
    {
        let fd = try connect(sourceIndex: sourceIndex)
        try secure?.handshake(UInt32(index), fd: fd)
        return fd
    }

    /// Makes several connections at once, with a thread for each. Returns them in the same order.
    func openConnections(
        indices: Range<Int>, secure: SecureConnections?, sourceIndex: (_ index: Int) -> Int
    ) -> [Result<Int32, SystemError>] {
        let attempts = indices.map { index in
            let source = sourceIndex(index)
            let work: @Sendable () -> Result<Int32, SystemError> = {
                Result { () throws(SystemError) in
                    try openConnection(sourceIndex: source, index: index, secure: secure)
                }
            }
            return (
                work: work, task: indices.count > 1 ? BackgroundTask(name: "connect", work) : nil
            )
        }
        // A connection that has no thread is made on this one.
        return attempts.map { $0.task?.wait() ?? $0.work() }
    }

    /// Splits `count` connections into batches for `openConnections(indices:…)`. The first is
    /// alone, so that a wrong target fails once.
    func batches(of count: Int) -> [Range<Int>] {
        guard count > 0 else { return [] }
        let rest = stride(from: 1, to: count, by: batchSize)
        return [0..<1] + rest.map { $0..<min($0 + batchSize, count) }
    }

    /// A connected socket, by a plain connect(2). `sourceIndex` chooses the source address. Unless
    /// it `waits`, the socket is non-blocking and may still be connecting.
    func connect(sourceIndex: Int, waits: Bool = true) throws(SystemError) -> Int32 {
        let fd = address.makeSocket()
        guard fd >= 0 else {
            throw SystemError(
                "socket", errno, hint: "raise ulimit -n, or ask for fewer connections")
        }
        if !waits { _ = fcntl(fd, F_SETFL, O_NONBLOCK) }
        SocketOption.enable(TCP_NODELAY, level: Int32(IPPROTO_TCP), on: fd)
        SocketOption.setTimeout(SO_SNDTIMEO, seconds: Self.connectTimeoutSeconds, on: fd)
        if sources > 1 {
            // This delays the choice of a port until connect, so a port must be unique only per
            // server.
            SocketOption.enable(Self.bindAddressNoPort, level: Int32(IPPROTO_IP), on: fd)
            // An IPv4 address may be written as one number.
            let source = String(0x7f01_0001 + sourceIndex % sources)
            guard (try? SocketAddress.resolve(host: source, port: 0))?.bind(fd) == true else {
                throw closeAfterFailure(fd, call: "bind for")
            }
        }
        if address.connect(fd) { return fd }
        if !waits, errno == EINPROGRESS { return fd }
        guard errno == EINTR, Self.waitUntilConnected(fd) else {
            throw closeAfterFailure(fd, call: "connect to")
        }
        return fd
    }

    /// Waits for an interrupted connect to finish: it continues in the background.
    private static func waitUntilConnected(_ fd: Int32) -> Bool {
        var wanted = pollfd(fd: fd, events: Int16(POLLOUT), revents: 0)
        while unsafe poll(&wanted, 1, Int32(connectTimeoutSeconds * 1000)) < 0, errno == EINTR {}
        let code = SocketOption.takeError(of: fd)
        errno = wanted.revents == 0 ? ETIMEDOUT : code
        return errno == 0
    }

    private func closeAfterFailure(_ fd: Int32, call: String) -> SystemError {
        let code = errno == EINPROGRESS ? ETIMEDOUT : errno
        close(fd)
        let hint =
            switch code {
            case ECONNREFUSED: "nothing listens there: start the server, or give its address"
            case EADDRNOTAVAIL: "out of local ports: use more source addresses with --sources 16"
            case ETIMEDOUT: "check the address and the firewall, and that the server keeps up"
            default: "check the address, and this machine's network"
            }
        return SystemError("\(call) \(address.text)", code, hint: hint)
    }
}
