import Glibc
import Machine
import Options
import ShardRuntime

/// The sockets on which a node listens. They stay open until the accepting shard closes them.
struct Listeners {
    typealias Socket = (fd: Int32, address: SocketAddress)

    let main: Socket
    let resp: Socket?
    let operations: Socket?
    let ofFeatures: [(name: String, socket: Socket)]
    /// systemd has kept a socket of the last run, so clients may be waiting for this one.
    let areInherited: Bool

    init(_ configuration: Configuration, ports: [(name: String, address: Address)]) throws {
        guard ports.count <= ListenerKind.featuresMax else {
            let names = ports.map(\.name).joined(separator: ", ")
            throw SystemError(
                "listen for \(names)", EMFILE,
                hint: "features can have \(ListenerKind.featuresMax) ports: leave one out")
        }
        let own = [configuration.listen, configuration.respListen, configuration.operationsListen]
        let wanted = try (own + ports.map { $0.address }).map {
            try $0.map { try SocketAddress.resolve(host: $0.host, port: $0.port) }
        }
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
        ofFeatures = try zip(ports, wanted[own.count...]).map { port, address in
            (port.name, try listen(on: address!))
        }
    }

    private var all: [Socket?] { [main, resp, operations] + ofFeatures.map { $0.socket } }
    var fds: [Int32?] { all.map { $0?.fd } }
    var ports: [UInt16] { all.compactMap { $0?.address.port } }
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
