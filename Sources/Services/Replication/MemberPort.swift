import Cluster
import Engine
import Machine
import Options

/// Sends sealed requests to a member's own port, which works without an engine. The calls block.
struct MemberPort {
    let member: Address
    let keys: ClusterKeys
    /// The longest wait for a reply.
    private(set) var timeoutMs = 30_000

    private static let replyBytesMax = 2 << 20

    /// Sends a request and returns the member's reply, which is encrypted for `purpose` and for
    /// this call. nil: no valid reply came.
    func request(_ name: String, replyPurpose purpose: String) -> [UInt8]? {
        request(name, body: [], replyPurpose: purpose)?.reply
    }

    /// `text` follows the nonce. `local` is this end of the connection.
    func request(
        _ name: String, body text: [UInt8], replyPurpose purpose: String
    ) -> (reply: [UInt8], local: SocketAddress?)? {
        guard
            case .success(let reply, let local) = requestWithFailureReason(
                name, body: text, replyPurpose: purpose)
        else { return nil }
        return (reply, local)
    }

    /// As `request`, with the reason of a failure.
    func requestWithFailureReason(_ name: String, body text: [UInt8], replyPurpose purpose: String)
        -> PostResult
    {
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let posted = post(JoinMessages.body(sealed: keys.seal(nonce + text, for: name)))
        guard case .success(let body, let local) = posted else { return posted }
        guard let sealed = JoinMessages.parseSealedBytes(in: body),
            let reply = keys.open(
                sealed, for: JoinMessages.encryptionPurpose(purpose, nonce: nonce)),
            reply.first == Batch.format
        else { return .failed(.refused("\(member) has not proved CLUSTER_SECRET")) }
        return .success(body: Array(reply.dropFirst()), local: local)
    }

    // MARK: HTTP

    enum PostResult {
        case success(body: [UInt8], local: SocketAddress?)
        case failed(JoinReply)

        var failure: JoinReply {
            if case .failed(let reply) = self { return reply }
            return .wait("no answer")
        }
    }

    func post(_ body: [UInt8], to path: String = "/cluster/join") -> PostResult {
        let client = NodeClient(member: member, silenceMsMax: timeoutMs)
        do throws(NodeClient.Failure) {
            let (status, reply) = try client.request(
                "POST", path, token: nil, type: "application/json", bytes: body.count
            ) { _ in body }
            if status == 503 { return .failed(.wait("\(member) is not ready")) }
            guard status == 200 else {
                return .failed(.refused("\(member) says \(try reply.readText().prefix(300))"))
            }
            var bytes: [UInt8] = []
            while bytes.count < Self.replyBytesMax,
                case let piece = try reply.read(16 << 10), !piece.isEmpty
            {
                bytes += piece
            }
            return .success(body: bytes, local: reply.localAddress)
        } catch {
            return .failed(.wait(error.description))
        }
    }
}
