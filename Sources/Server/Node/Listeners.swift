import Glibc
import Machine
import Options

/// The sockets on which a node listens. They stay open until the accepting shard closes them.
struct Listeners {
    typealias Socket = (fd: Int32, address: SocketAddress)

    let main: Socket
    let resp: Socket?
    let operations: Socket?
    let ftp: Socket?
    /// systemd has kept a socket of the last run, so clients may be waiting for this one.
    let areInherited: Bool

    init(_ configuration: Configuration) throws {
        let wanted = try [
            configuration.listen, configuration.respListen, configuration.operationsListen,
            configuration.ftpListen,
        ].map { try $0.map { try SocketAddress.resolve(host: $0.host, port: $0.port) } }
        var stored = Self.inheritedSockets(at: wanted.compactMap { $0?.text })
        areInherited = !stored.isEmpty
        func listen(on address: SocketAddress) throws -> Socket {
            if let fd = stored.removeValue(forKey: address.text) {
                return (try Listener.adopt(fd, at: address).takeDescriptor(), address)
            }
            let listener = try Listener.listen(on: address)
            let bound = listener.address
            return (listener.takeDescriptor(), bound)
        }
        main = try listen(on: wanted[0]!)
        resp = try wanted[1].map(listen)
        operations = try wanted[2].map(listen)
        ftp = try wanted[3].map(listen)
    }

    private var all: [Socket?] { [main, resp, operations, ftp] }
    var fds: [Int32?] { all.map { $0?.fd } }
    var areLoopback: Bool { all.allSatisfy { $0?.address.isLoopback != false } }

    /// Discards the sockets at other addresses: one at 0.0.0.0 would be in the way of 127.0.0.1.
    /// Their descriptors stay open, so that `Systemd.storedListeners` never names another file.
    private static func inheritedSockets(at addresses: [String]) -> [String: Int32] {
        var found: [String: Int32] = [:]
        for fd in Systemd.storedListeners {
            if let address = SocketAddress.local(of: fd)?.text, addresses.contains(address) {
                found[address] = fd
            } else {
                Systemd.shutDown(listener: fd)
            }
        }
        return found
    }
}
