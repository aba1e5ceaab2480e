import Engine
import Glibc
import Machine
import Synchronization

/// Answers on the node's port while it waits for the nodes of its `JoinList`.
///
/// The shards cannot do that, because they start with the cluster's options and keys. Other nodes get
/// the introduction, `/health` gets 200, and all other requests get 503.
final class WaitingPort: Sendable {
    private struct Client {
        let fd: Int32
        let endMs: UInt64
        var request: [UInt8] = []
    }

    /// A new caller pushes the oldest out, so idle connections cannot keep the other nodes away.
    private static let clientsMax = 64
    private static let requestBytesMax = 8 << 10
    private static let requestMsMax: UInt64 = 2000
    private static let pollMs: Int32 = 50

    private let listener: Int32
    private let introduction: Introduction
    private let keys: ClusterKeys
    private let isStopping = Atomic(false)

    init(listener: Int32, _ introduction: Introduction, _ keys: ClusterKeys) {
        self.listener = listener
        self.introduction = introduction
        self.keys = keys
    }

    /// Answers on another thread until `body` has ended.
    func serve<Value>(during body: () throws(SystemError) -> Value) throws(SystemError) -> Value {
        let thread = try Thread.start(name: "waiting") { self.run() }
        let result = Result(catching: body)
        isStopping.store(true, ordering: .relaxed)
        thread.join()
        return try result.get()
    }

    private func run() {
        var clients: [Client] = []
        while !isStopping.load(ordering: .relaxed) {
            var polled = (clients.map(\.fd) + [listener]).map {
                pollfd(fd: $0, events: Int16(POLLIN), revents: 0)
            }
            _ = unsafe poll(&polled, nfds_t(polled.count), Self.pollMs)
            let nowMs = Clock.monotonicMs()
            for index in clients.indices.reversed() {
                let isDone = polled[index].revents != 0 && readAndReply(to: &clients[index])
                if isDone || nowMs >= clients[index].endMs { close(clients.remove(at: index).fd) }
            }
            guard polled.last?.revents != 0, let fd = Listener.accept(from: listener) else {
                continue
            }
            if clients.count == Self.clientsMax { close(clients.removeFirst().fd) }
            clients.append(Client(fd: fd, endMs: nowMs + Self.requestMsMax))
        }
        for client in clients { close(client.fd) }
    }

    /// True: the connection is finished.
    private func readAndReply(to client: inout Client) -> Bool {
        var buffer = [UInt8](repeating: 0, count: Self.requestBytesMax - client.request.count)
        let count = unsafe recv(client.fd, &buffer, buffer.count, Int32(MSG_DONTWAIT))
        guard count > 0 else { return true }
        client.request += buffer.prefix(count)
        guard let (status, body) = reply(to: client.request) else { return false }
        let head =
            "HTTP/1.1 \(status)\r\nContent-Type: application/json\r\nCache-Control: no-store\r\n"
            + "Content-Length: \(body.count)\r\nConnection: close\r\n\r\n"
        let isHeadOnly = client.request.starts(with: "HEAD ".utf8)
        FileBytes.write(Array(head.utf8) + (isHeadOnly ? [] : body), to: client.fd)
        return true
    }

    /// nil: the request is not complete.
    private func reply(to request: [UInt8]) -> (status: String, body: [UInt8])? {
        let blankLine = Array("\r\n\r\n".utf8)
        guard let headEnd = request.indices.first(where: { request[$0...].starts(with: blankLine) })
        else { return nil }
        let target = request.drop { $0 != UInt8(ascii: " ") }
        if target.starts(with: " /health ".utf8) {
            return ("200 OK", Array(#"{"status":"healthy"}"#.utf8))
        }
        if target.starts(with: " /cluster/join ".utf8) {
            let body = Array(request[(headEnd + blankLine.count)...])
            guard let sealed = JoinMessages.parseSealedBytes(in: body) else { return nil }
            if let nonce = keys.open(sealed, for: Introduction.requestName) {
                let sealedReply = JoinMessages.replyBody(
                    introduction.packed, for: Introduction.requestName, nonce: nonce, keys: keys)
                return ("200 OK", sealedReply)
            }
            // A node that joins this one by its address alone gives up at a 403.
            if keys.open(sealed, for: "join hello") == nil {
                return (
                    "403 Forbidden", Array(#"{"error":"CLUSTER_SECRET is different here"}"#.utf8)
                )
            }
        }
        let error = #"{"error":"The node waits for the other nodes of its cluster: see its log"}"#
        return ("503 Service Unavailable", Array(error.utf8))
    }
}
