public import Cluster
import Engine
import Machine
import Options
import Safety

/// What the cluster's thread knows of this node's files. The other members get only the `counts`.
struct OwnFiles: Sendable {
    var counts: FileCounts
    var totals: [Int]
    var lacksRoom: Bool
    var fetchedPieces: UInt64
}

/// Asks other members for pieces of files, and opens their questions. The pieces go between the
/// nodes' own ports, so they hold up no record in the engine. Question and answer are sealed with the
/// cluster's key, and an answer opens only for its question.
public struct FilePort: Sendable {
    public struct Question: Sendable {
        public let text: String
        fileprivate let nonce: [UInt8]
    }

    private static let purpose = "file question"
    private static let questionBytesMax = 256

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
    public func report(_ counts: FileCounts, totals: [Int], lacksRoom: Bool, fetchedPieces: UInt64)
    {
        let files = OwnFiles(
            counts: counts, totals: totals, lacksRoom: lacksRoom, fetchedPieces: fetchedPieces)
        exchange.files.withLock { $0 = files }
    }

    /// Waits for the answer; nil: there is none.
    public func ask(_ text: String, of node: String) -> [UInt8]? {
        guard let keys, let member = Address(node) else { return nil }
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let port = MemberPort(member: member, keys: keys, timeoutMs: 5000)
        let question = keys.seal(nonce + text.utf8, for: Self.purpose)
        guard case .success(let sealed, _) = port.post(question, to: "/cluster/file") else {
            return nil
        }
        return keys.open(sealed, for: JoinMessages.purpose("file", nonce))
    }

    /// nil: no member has sent it.
    public func open(_ body: RawSpan) -> Question? {
        guard body.count <= Self.questionBytesMax,
            let bytes = keys?.open(Array(body), for: Self.purpose)
        else { return nil }
        let text = String(decoding: bytes.dropFirst(JoinMessages.nonceBytes), as: UTF8.self)
        return Question(text: text, nonce: Array(bytes.prefix(JoinMessages.nonceBytes)))
    }

    public func seal(_ answer: [UInt8], answering question: Question) -> [UInt8] {
        keys?.seal(answer, for: JoinMessages.purpose("file", question.nonce)) ?? []
    }
}
