public import Cluster
import Engine
import Machine
import Options
import Safety

/// What the cluster's thread knows of this node's files. The other members get only the `counts`.
struct OwnFiles: Sendable {
    let counts: FileCounts
    let totals: [Int]
    let lacksSpace: Bool
    let fetchedPieces: UInt64
}

/// Asks other members for pieces of files, and opens their requests. The pieces go between the
/// nodes' own ports, so they hold up no record in the engine. Request and reply are sealed with the
/// cluster's key, and a reply opens only for its request.
public struct FilePort: Sendable {
    public struct Request: Sendable {
        public let text: String
        fileprivate let nonce: [UInt8]
    }

    public enum Reply: Sendable {
        case bytes([UInt8])
        /// The member has answered that it does not have what was asked for.
        case refused
        /// The member is busy, or no answer came.
        case unanswered
    }

    private static let purpose = "file question"
    private static let requestBytesMax = 256

    private let exchange: ClusterExchange
    private var keys: ClusterKeys? { exchange.keys.withLock { $0 } }

    public init(_ exchange: ClusterExchange) { self.exchange = exchange }

    /// The origins and addresses of the other living members.
    public var nodes: [UInt8: String] {
        let others = exchange.view.withLock { $0?.nodes ?? [] }.filter { $0.isAlive && !$0.isMe }
        return Dictionary(others.map { ($0.origin, $0.address) }) { first, _ in first }
    }

    public var isCaughtUp: Bool { exchange.view.withLock { $0?.isCaughtUp ?? true } }
    public var isReturning: Bool { exchange.view.withLock { $0?.isReturning ?? false } }

    /// The counts go out with this node's next report.
    public func report(_ counts: FileCounts, totals: [Int], lacksSpace: Bool, fetchedPieces: UInt64)
    {
        let files = OwnFiles(
            counts: counts, totals: totals, lacksSpace: lacksSpace, fetchedPieces: fetchedPieces)
        exchange.files.withLock { $0 = files }
    }

    /// Waits for the reply.
    public func request(_ text: String, from node: String) -> Reply {
        guard let keys, let member = Address(node) else { return .unanswered }
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let port = MemberPort(member: member, keys: keys, timeoutMs: 5000)
        let request = keys.seal(nonce + text.utf8, for: Self.purpose)
        switch port.post(request, to: "/cluster/file") {
        case .success(let sealed, _):
            let bytes = keys.open(sealed, for: JoinMessages.encryptionPurpose("file", nonce: nonce))
            return bytes.map(Reply.bytes) ?? .unanswered
        case .failed(.refused): return .refused
        case .failed: return .unanswered
        }
    }

    /// nil: no member has sent it.
    public func decryptRequest(_ body: RawSpan) -> Request? {
        guard body.count <= Self.requestBytesMax,
            let bytes = keys?.open(Array(body), for: Self.purpose)
        else { return nil }
        let text = String(decoding: bytes.dropFirst(JoinMessages.nonceBytes), as: UTF8.self)
        return Request(text: text, nonce: Array(bytes.prefix(JoinMessages.nonceBytes)))
    }

    public func encryptReply(_ reply: [UInt8], to request: Request) -> [UInt8] {
        keys?.seal(reply, for: JoinMessages.encryptionPurpose("file", nonce: request.nonce)) ?? []
    }
}
