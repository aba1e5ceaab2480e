import Glibc

/// A port for a server whose address must be known before it starts. Other servers bind port 0.
///
/// No other test program gets this port, nor the one 10000 higher, where a cluster's engine listens.
/// Both lie below the ports that the kernel gives to clients.
public func freePort() -> UInt16 {
    claimedPorts.withLock { ports in
        while true {
            if ports.isEmpty { ports = claimBlock() }
            let port = ports.removeFirst()
            // A program that is no test may listen there.
            if canBind(port), canBind(port + 10_000) { return port }
        }
    }
}

/// What is left of the block that this process claimed last.
private let claimedPorts = Guarded<Range<UInt16>>(0..<0)

/// Claims 100 ports as `Tests/System/harness/ports.py` does: it binds an abstract socket with the
/// block's name, which the kernel releases when the process ends.
private func claimBlock() -> Range<UInt16> {
    let fd = socket(AF_UNIX, Int32(SOCK_STREAM.rawValue) | Int32(SOCK_CLOEXEC.rawValue), 0)
    for first in stride(from: UInt16(11_000), to: 21_000, by: 100) {
        let name = Array("\0needletail-ports-\(first)".utf8)
        var address = sockaddr_un()
        address.sun_family = sa_family_t(AF_UNIX)
        withUnsafeMutableBytes(of: &address.sun_path) { $0.copyBytes(from: name) }
        let length = MemoryLayout<sa_family_t>.size + name.count
        if binds(fd, to: address, length: length) { return first..<first + 100 }
    }
    fatalError("test programs have claimed all ports from 11000 to 21000")
}

private func canBind(_ port: UInt16) -> Bool {
    let fd = socket(AF_INET, Int32(SOCK_STREAM.rawValue) | Int32(SOCK_CLOEXEC.rawValue), 0)
    defer { close(fd) }
    // A child that starts now holds a copy of this socket for a moment. That must not block the port.
    var on: Int32 = 1
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, 4)
    var address = sockaddr_in()
    address.sin_family = sa_family_t(AF_INET)
    address.sin_port = port.bigEndian
    return binds(fd, to: address, length: MemoryLayout<sockaddr_in>.size)
}

private func binds<Address>(_ fd: Int32, to address: Address, length: Int) -> Bool {
    withUnsafePointer(to: address) {
        $0.withMemoryRebound(to: sockaddr.self, capacity: 1) {
            bind(fd, $0, socklen_t(length)) == 0
        }
    }
}
