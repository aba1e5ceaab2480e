public import Keyspace

/// The list of the cluster's members. It is one document, stored in NATS. A node changes it with a
/// conditional append, so it can change only the latest version.
public struct Membership: Equatable, Sendable {
    public struct Member: Equatable, Sendable {
        public var origin: Origin
        /// `--node-id`, or a random one.
        public var nodeID: String
        /// The address at which clients and other nodes reach the member, `host:port`.
        public var address: String
        /// The address at which the member's engine listens for the other engines.
        public var engineAddress: String
        /// The name of the member's NATS server. No other node has ever had this name.
        public var engineName: String

        public init(
            origin: Origin, nodeID: String, address: String, engineAddress: String,
            engineName: String
        ) {
            self.origin = origin
            self.nodeID = nodeID
            self.address = address
            self.engineAddress = engineAddress
            self.engineName = engineName
        }

        /// Whether both describe the same member. A NATS server that was recreated has a suffix
        /// after `+` in its name, which is ignored here.
        public func isSame(as other: Member) -> Bool {
            origin == other.origin
                && engineName.prefix { $0 != "+" } == other.engineName.prefix { $0 != "+" }
        }
    }

    /// The origin of a removed member, and the time of removal. The origin stays unused for
    /// `formerMs`, so that every node can first read the member's last changes.
    public struct Former: Equatable, Sendable {
        public var origin: Origin
        public var sinceMs: Int64
    }

    /// The document's version, which grows with every change.
    public var number: UInt64 = 0
    public var members: [Member] = []
    public var former: [Former] = []
    /// The cluster has had three or more members. If it is down to two, the operator is warned.
    public private(set) var expectsThree = false

    /// How long the number of a removed member stays unused.
    static let formerMs: Int64 = 7 * 24 * 3_600_000

    public init() {}

    public subscript(origin: Origin) -> Member? { members.first { $0.origin == origin } }

    public var origins: [Origin] { members.map(\.origin) }

    /// Adds a member under a free origin, and returns it; nil if all 254 are taken. Any previous
    /// member at that address is removed, because a node with a new disk is a new member.
    public mutating func add(_ member: Member, at now: Int64) -> Member? {
        former.removeAll { now - $0.sinceMs > Membership.formerMs }
        for gone in members where gone.address == member.address { remove(gone.origin, at: now) }
        let taken = Set(origins + former.map(\.origin))
        guard let origin = (1..<Stamp.agreedOrigin).first(where: { !taken.contains($0) }) else {
            return nil
        }
        var member = member
        member.origin = origin
        members.append(member)
        if members.count >= 3 { expectsThree = true }
        number += 1
        return member
    }

    public mutating func remove(_ origin: Origin, at now: Int64) {
        guard self[origin] != nil else { return }
        members.removeAll { $0.origin == origin }
        former.append(Former(origin: origin, sinceMs: now))
        if members.count == 1 { expectsThree = false }
        number += 1
    }

    /// Removes members for `CLUSTER FORGET` with FORCE. The survivors start again as a cluster of
    /// their own size, so two survivors do not expect a third.
    public mutating func removeByForce(_ origins: [Origin], at now: Int64) {
        for origin in origins { remove(origin, at: now) }
        expectsThree = members.count >= 3
    }

    /// Returns whether the document has changed.
    public mutating func renameEngine(of origin: Origin, to name: String) -> Bool {
        guard let index = origins.firstIndex(of: origin), members[index].engineName != name
        else { return false }
        members[index].engineName = name
        number += 1
        return true
    }

    /// Updates a member's addresses, and returns whether they have changed. It does not raise
    /// `number`.
    public mutating func updateAddresses(of member: Member) -> Bool {
        guard let index = members.firstIndex(where: member.isSame) else { return false }
        let before = members[index]
        members[index].address = member.address
        members[index].engineAddress = member.engineAddress
        return members[index] != before
    }

    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(number)
        packer.put(UInt32(members.count))
        for member in members { packer.put(member) }
        packer.put(UInt32(former.count))
        for one in former {
            packer.put(one.origin)
            packer.put(one.sinceMs)
        }
        packer.put(expectsThree)
        return packer.bytes
    }

    public init?(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        number = from.read(UInt64.self)
        for _ in 0..<from.readCount(bytesMin: 17) { members.append(from.readMember()) }
        for _ in 0..<from.readCount(bytesMin: 9) {
            former.append(Former(origin: from.read(Origin.self), sinceMs: from.read(Int64.self)))
        }
        expectsThree = from.readFlag()
        guard from.isValid else { return nil }
    }
}

extension Packer {
    public mutating func put(_ member: Membership.Member) {
        put(member.origin)
        put(member.nodeID)
        put(member.address)
        put(member.engineAddress)
        put(member.engineName)
    }
}

extension Unpacker {
    public mutating func readMember() -> Membership.Member {
        Membership.Member(
            origin: read(Origin.self), nodeID: readText(), address: readText(),
            engineAddress: readText(), engineName: readText())
    }
}
