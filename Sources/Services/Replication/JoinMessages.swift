import Keyspace
import Cluster
import Engine
import Machine

/// The join handshake: three requests with encrypted bodies to a member's own port. They are the
/// hello, the request for the cluster's rules, and the request to join.
///
/// Each side sends a nonce to which the peer's next message is bound, which prevents replay.
/// Reading or creating a message requires the same CLUSTER_SECRET.
enum JoinMessages {
    static let nonceBytes = 16
    /// The most that the clocks of two nodes may differ. A larger difference would order writes
    /// wrongly.
    static let clockDriftMaxMs: Int64 = 60_000

    static func helloBody(nonce: [UInt8], keys: ClusterKeys) -> [UInt8] {
        body(sealed: keys.seal([Batch.format] + nonce, for: "join hello"))
    }

    static func encryptionPurpose(_ name: String, nonce: [UInt8]) -> String {
        "join \(name) \(hex(nonce))"
    }

    /// The body that answers `MemberPort.request`.
    static func replyBody(_ text: [UInt8], for name: String, nonce: [UInt8], keys: ClusterKeys)
        -> [UInt8]
    {
        body(sealed: keys.seal([Batch.format] + text, for: encryptionPurpose(name, nonce: nonce)))
    }

    static func packed(rules: [String]) -> [UInt8] {
        var packer = Packer()
        packer.put(texts: rules)
        return packer.bytes
    }

    static func unpackRules(from bytes: [UInt8]) -> [String]? {
        var from = Unpacker(bytes)
        let rules = from.readTexts()
        return from.isValid ? rules : nil
    }

    /// A name for a cluster or an engine that no other has.
    static func uniqueName() -> String { hex(Randomness.bytes(16)) }

    // MARK: Bodies

    static func body(sealed: [UInt8]) -> [UInt8] {
        Array("{\"sealed\":\"\(hex(sealed))\"}".utf8)
    }

    /// Extracts the sealed bytes; nil if the body is malformed.
    static func parseSealedBytes(in body: [UInt8]) -> [UInt8]? {
        let start = Array("{\"sealed\":\"".utf8)
        let end = Array("\"}".utf8)
        guard body.starts(with: start), body.suffix(2) == end[...] else { return nil }
        let digits = body.dropFirst(start.count).dropLast(end.count)
        guard digits.count % 2 == 0 else { return nil }
        var bytes: [UInt8] = []
        bytes.reserveCapacity(digits.count / 2)
        var high: UInt8?
        for digit in digits {
            guard let value = Character(UnicodeScalar(digit)).hexDigitValue else { return nil }
            if let first = high {
                bytes.append(first << 4 | UInt8(value))
                high = nil
            } else {
                high = UInt8(value)
            }
        }
        return bytes
    }

    private static func hex(_ bytes: [UInt8]) -> String {
        let digits = Array("0123456789abcdef".utf8)
        var text: [UInt8] = []
        text.reserveCapacity(bytes.count * 2)
        for byte in bytes {
            text.append(digits[Int(byte >> 4)])
            text.append(digits[Int(byte & 15)])
        }
        return String(decoding: text, as: UTF8.self)
    }
}

/// What a node says of itself to one that goes through its `JoinList`.
struct Introduction {
    static let requestName = "introduction"

    private(set) var hasData = true
    private(set) var isMember = false
    /// A waiting node recognizes itself by this, under any address.
    private(set) var name = ""
    /// The first address of a waiting node's list.
    private(set) var first = ""

    var packed: [UInt8] {
        var packer = Packer()
        packer.put(hasData)
        packer.put(isMember)
        packer.put(name)
        packer.put(first)
        return packer.bytes
    }

    static func unpack(_ bytes: [UInt8]) -> Introduction? {
        var from = Unpacker(bytes)
        let read = Introduction(
            hasData: from.readFlag(), isMember: from.readFlag(), name: from.readText(),
            first: from.readText())
        return from.isValid ? read : nil
    }
}

/// The context of a join request, from the shard that received it.
public struct JoinCall: Equatable, Sendable {
    /// The shard and the ticket that get the reply.
    let shard: Int
    let ticket: UInt64
    /// The address under which the other node has reached this one.
    public var host = ""

    public init(shard: Int = 0, ticket: UInt64 = 0) {
        self.shard = shard
        self.ticket = ticket
    }
}

/// A joining node's description of itself.
struct JoinRequest: Equatable {
    /// The nonce that the member sent in its reply to the hello.
    let nonce: [UInt8]
    let member: Membership.Member
    let nowMs: Int64
    /// The options that all members must share, such as `--table-read owner`.
    let rules: [String]
    /// The addresses of the engines that the node has reached through its trial engine.
    let met: [String]
    /// Filled in by the receiver. It is not part of the message.
    private(set) var call = JoinCall()

    var packed: [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(nonce)
        packer.put(nowMs)
        packer.put(member.nodeID)
        packer.put(member.address)
        packer.put(member.engineAddress)
        packer.put(member.engineName)
        packer.put(texts: rules)
        packer.put(texts: met)
        // The node can work with a map. A member refuses one that does not say so.
        packer.put(true)
        return packer.bytes
    }

    init(_ member: Membership.Member, rules: [String], met: [String], nonce: [UInt8], nowMs: Int64)
    {
        self.met = met
        self.rules = rules
        self.member = member
        self.nonce = nonce
        self.nowMs = nowMs
    }

    init?(packed bytes: [UInt8], from call: JoinCall) {
        self.call = call
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        nonce = from.readBytes()
        nowMs = from.read(Int64.self)
        member = Membership.Member(
            origin: 0, nodeID: from.readText(), address: from.readText(),
            engineAddress: from.readText(), engineName: from.readText())
        rules = from.readTexts()
        met = from.readTexts()
        guard from.readFlag(), from.isValid else { return nil }
    }
}

/// A member's reply to a join request.
enum JoinReply: Equatable {
    /// The file that the new node begins with.
    case joined(ClusterFile)
    /// The join is not possible yet, and the node should retry.
    case wait(String)
    case refused(String)
    /// The node must first reach these members' engines, and then ask again.
    case meet(clusterID: String, [Membership.Member])

    static let clusterIsFull = refused("the cluster has reached its limit of 255 nodes")

    var packed: [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        switch self {
        case .joined(let file):
            packer.put(UInt8(1))
            packer.put(file.clusterID)
            packer.put(file.origin)
            packer.put(file.signingKey)
            packer.put(file.membership.packed)
            packer.put(file.membersSequence)
        case .wait(let reason):
            packer.put(UInt8(2))
            packer.put(reason)
        case .refused(let reason):
            packer.put(UInt8(3))
            packer.put(reason)
        case .meet(let clusterID, let members):
            packer.put(UInt8(4))
            packer.put(clusterID)
            packer.put(UInt32(members.count))
            for member in members { packer.put(member) }
        }
        return packer.bytes
    }

    init?(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        switch from.read(UInt8.self) {
        case 1:
            let clusterID = from.readText()
            let origin = from.read(Origin.self)
            let signingKey = from.readBytes()
            guard let membership = Membership(packed: from.readBytes()) else { return nil }
            self = .joined(
                ClusterFile(
                    joining: clusterID, as: origin, signingKey: signingKey, membership: membership,
                    sequence: from.read(UInt64.self)))
        case 2: self = .wait(from.readText())
        case 3: self = .refused(from.readText())
        case 4:
            let clusterID = from.readText()
            let members = (0..<from.readCount(bytesMin: 17)).map { _ in from.readMember() }
            self = .meet(clusterID: clusterID, members)
        default: return nil
        }
        guard from.isValid else { return nil }
    }
}
