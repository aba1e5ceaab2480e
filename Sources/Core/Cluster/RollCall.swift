public import Keyspace

/// What a member sends another one on that one's own port, where no engine is needed.
///
/// The reply has only facts. The caller evaluates them against its state at the time of receipt, so
/// a slow reply cannot raise a false alarm.
public struct RollCall: Equatable, Sendable {
    /// How far a member's chain of changes has come. Both values are on that member's disk before
    /// another member sees them.
    public struct Progress: Equatable, Sendable {
        public var epoch: UInt32
        public var claim: Stamp

        public init(epoch: UInt32, claim: Stamp) {
            self.epoch = epoch
            self.claim = claim
        }

        public func exceeds(_ other: Progress) -> Bool {
            epoch > other.epoch || claim > other.claim
        }
    }

    public enum Verdict: Equatable, Sendable {
        /// The reply says nothing about the caller.
        case unrelated
        case confirmed
        /// The member has run on from another directory: this one is a backup or a clone.
        case copy
        case removed
        /// The members have regrouped while the caller was away, and they wait for its records.
        case regrouped(Membership)
    }

    public var clusterID: String
    /// The version of the sender's membership.
    public var number: UInt64
    public var sender: Membership.Member
    public var progress: Progress
    public var wallMs: Int64
    /// In a reply: what the sender has seen of the caller. nil: the caller is no member there.
    public var seen: Progress?
    /// In a reply with `seen`: the sender's members.
    public var membership: Membership?

    public init(
        clusterID: String, number: UInt64, sender: Membership.Member, progress: Progress,
        wallMs: Int64
    ) {
        self.clusterID = clusterID
        self.number = number
        self.sender = sender
        self.progress = progress
        self.wallMs = wallMs
    }

    /// What a reply means for the node that would send this call now.
    ///
    /// - Parameter plansRegrouping: the node is about to take a new cluster id, as the other
    ///   survivors may have done already.
    public func verdict(forReply reply: RollCall, members: [Origin], plansRegrouping: Bool)
        -> Verdict
    {
        let mine = ClusterID(clusterID)
        let theirs = ClusterID(reply.clusterID)
        guard mine.lineage == theirs.lineage, reply.sender.origin != sender.origin,
            members.contains(reply.sender.origin)
        else { return .unrelated }
        if reply.seen?.exceeds(progress) == true, theirs.generation >= mine.generation {
            return .copy
        }
        guard reply.clusterID == clusterID else {
            guard theirs.generation > mine.generation, !plansRegrouping else { return .unrelated }
            return reply.membership.map(Verdict.regrouped) ?? .removed
        }
        if reply.seen != nil { return .confirmed }
        return reply.number > number ? .removed : .unrelated
    }

    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(clusterID)
        packer.put(number)
        packer.put(sender)
        packer.put(wallMs)
        for one in [progress, seen] {
            guard let one else { break }
            packer.put(one.epoch)
            packer.put(one.claim)
        }
        if seen != nil, let membership { packer.put(membership.packed) }
        return packer.bytes
    }

    public init?(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        clusterID = from.readText()
        number = from.read(UInt64.self)
        sender = from.readMember()
        wallMs = from.read(Int64.self)
        progress = Progress(epoch: from.read(UInt32.self), claim: from.readStamp())
        if from.remainingBytes > 0 {
            seen = Progress(epoch: from.read(UInt32.self), claim: from.readStamp())
        }
        if from.remainingBytes > 0 { membership = Membership(packed: from.readBytes()) }
        guard from.isValid else { return nil }
    }
}

/// The parts of a cluster's id. The id changes when the members regroup.
public struct ClusterID {
    /// What all ids of the cluster begin with.
    public let lineage: Substring
    /// The version of the membership with which the id began; 0 for the first id.
    public let generation: UInt64

    public init(_ text: String) {
        let parts = text.split(separator: "_")
        lineage = parts.first ?? ""
        generation = parts.dropFirst().first.flatMap { UInt64($0) } ?? 0
    }

    /// The first id of a cluster whose founder has a lineage. `tag` tells its foundings apart.
    public static func first(lineage: String, tag: Substring) -> String { "\(lineage)_0_\(tag)" }

    /// The id under which these members go on. `tag` tells equal generations apart.
    public func next(for membership: Membership, tag: String) -> String {
        "\(lineage)_\(membership.number)_\(tag)"
    }
}
