internal import COpenSSL
internal import Glibc
internal import Machine
import Safety
internal import Wire

/// Requests about the engine's state, sent to its system account. Each blocks until its reply
/// arrives, since the engine is on loopback.
final class EngineAdminClient {
    private static let waitMs: UInt64 = 300
    /// The timeout for a membership change, which the engines have to agree on.
    private static let changeWaitMs: UInt64 = 3_000

    private var socket: EngineSocket
    private var number = 0
    private var serverID = ""

    init(_ address: EngineLink.Address) throws(EngineFailure) {
        do throws(SystemError) {
            socket = try EngineSocket(to: .resolve(host: address.host, port: address.port))
        } catch {
            throw EngineFailure("it is not listening yet", hint: error.description)
        }
        let endMs = Clock.monotonicMs() + Self.waitMs
        guard case .info(let range) = try nextFrame(by: endMs) else { throw Self.unexpectedReply }
        if let reason = SocketOwner.reasonToDistrust(peerOf: socket.fd) {
            throw EngineFailure(reason)
        }
        let info = socket.bytes(in: range)
        serverID = JetStreamReply.string("server_id", in: info.bytes) ?? ""
        NATSWriter.appendConnect(
            user: address.user, password: address.password, name: "needletail supervisor",
            needsTLS: false, to: &socket.output)
        NATSWriter.appendSubscribe("_INBOX.admin.\(serverID).*", as: 1, to: &socket.output)
    }

    private static let unexpectedReply = EngineFailure("its answer is not understood")

    /// The next frame that is not about the connection itself.
    private func nextFrame(by endMs: UInt64) throws(EngineFailure) -> NATSFrame {
        while true {
            if case .closed(let reason) = socket.flushOutput() { throw EngineFailure(reason) }
            switch socket.withUnreadBytes(NATSFrame.parse) {
            case .violation: throw Self.unexpectedReply
            case .frame(let frame, let byteCount):
                used = byteCount
                if case .refusal(let reason) = frame {
                    throw EngineFailure(socket.text(in: reason))
                }
                if frame != .ping, frame != .pong, frame != .ok { return frame }
                if frame == .ping { NATSWriter.appendPong(to: &socket.output) }
                consumeFrame()
            case .needMore:
                let nowMs = Clock.monotonicMs()
                guard nowMs < endMs else { throw EngineFailure("it does not answer in time") }
                var own = pollfd(
                    fd: socket.fd,
                    events: Int16(POLLIN) | (socket.waitsToSend ? Int16(POLLOUT) : 0),
                    revents: 0)
                guard unsafe poll(&own, 1, Int32(endMs - nowMs)) > 0 else { continue }
                let progress = socket.performIO(
                    canRead: own.revents & ~Int16(POLLOUT) != 0,
                    canWrite: own.revents & Int16(POLLOUT) != 0)
                if case .closed(let reason) = progress { throw EngineFailure(reason) }
            }
        }
    }

    /// The length of the current frame.
    private var used = 0

    private func consumeFrame() {
        socket.consume(used)
        used = 0
    }

    private func request(
        _ subject: String, body: String, waitMs: UInt64 = EngineAdminClient.waitMs
    ) throws(EngineFailure) -> [UInt8] {
        consumeFrame()
        number += 1
        let reply = "_INBOX.admin.\(serverID).\(number)"
        NATSWriter.appendPublish(
            subject, replyTo: reply, payload: Array(body.utf8), to: &socket.output)
        let endMs = Clock.monotonicMs() + waitMs
        while true {
            let frame = try nextFrame(by: endMs)
            if case .message(let message) = frame, socket.text(in: message.subject) == reply {
                let bytes = socket.bytes(in: message.payload)
                consumeFrame()
                guard !bytes.isEmpty else { throw EngineFailure("no server answers at the moment") }
                return bytes
            }
            consumeFrame()
        }
    }

    /// `{"server":{…},"data":{"status":"ok"}}`, and likewise for JetStream's metrics.
    func readHealth(into health: inout EngineSupervisor.Health) throws(EngineFailure) {
        let state = try request("$SYS.REQ.SERVER.\(serverID).HEALTHZ", body: "")
        let verdict = Self.field("data", of: state)
        health.isHealthy = JetStreamReply.string("status", in: verdict.bytes) == "ok"
        health.reason = JetStreamReply.string("error", in: verdict.bytes) ?? ""
        let stats = try request(
            "$SYS.REQ.SERVER.\(serverID).JSZ", body: #"{"accounts":true,"streams":true}"#)
        let data = Self.field("data", of: stats)
        let cluster = Self.field("meta_cluster", of: data)
        health.leader = JetStreamReply.string("leader", in: cluster.bytes) ?? ""
        for account in Self.elements(of: Self.field("account_details", of: data)) {
            for stream in Self.elements(of: Self.field("stream_detail", of: account)) {
                guard let name = JetStreamReply.string("name", in: stream.bytes) else { continue }
                let state = Self.field("state", of: stream)
                health.sequences[name] = JetStreamReply.number("last_seq", in: state.bytes)
            }
        }
    }

    /// Removes an engine by its peer id. A leader that has restarted no longer knows the name of a
    /// dead engine, and would answer `noSuchServer` while that engine still counts for majorities.
    func removeServer(named nodeName: String) throws(EngineFailure) {
        let bytes = try request(
            "$JS.API.SERVER.REMOVE",
            body: JSONText(["peer_id": Self.peerID(of: nodeName)]).description,
            waitMs: Self.changeWaitMs)
        guard let reply = JetStreamReply.parse(bytes) else { throw Self.unexpectedReply }
        // `noSuchServer` counts as success: the server was already removed.
        guard reply.errorCode == 0 || reply.errorCode == JetStreamReply.noSuchServer else {
            throw EngineFailure("NATS does not remove \(nodeName): \(reply.reason)")
        }
    }

    /// The id of a server in NATS' Raft groups: eight bytes of its name's SHA-256, each modulo 62.
    static func peerID(of nodeName: String) -> String {
        let digits = Array("0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz")
        let name = Array(nodeName.utf8)
        var digest = [UInt8](repeating: 0, count: 32)
        let isDone = unsafe EVP_Q_digest(nil, "SHA256", nil, name, name.count, &digest, nil)
        invariant(isDone == 1, "OpenSSL has no SHA-256")
        return String(digest.prefix(8).map { digits[Int($0) % digits.count] })
    }

    private static func elements(of json: [UInt8]) -> [[UInt8]] {
        guard json.first == UInt8(ascii: "[") else { return [] }
        var found: [[UInt8]] = []
        var elements = JSONElements(json.bytes)
        while case .element(let range) = elements.next() { found.append(Array(json[range])) }
        return found
    }

    /// An empty object if the field is missing.
    private static func field(_ name: StaticString, of json: [UInt8]) -> [UInt8] {
        guard case .found(let range) = JSONScanner.findMember(name, in: json.bytes) else {
            return Array("{}".utf8)
        }
        return Array(json[range])
    }
}
