public import Keyspace

/// A request, or its reply, with which a node checks that it is still the member that its directory
/// says. The node may have been removed while it was down, or may run on a backup or a clone. A
/// roll call goes directly to another member's port, so it works without NATS.
///
/// The reply has only facts, and no verdict. The caller compares them with its own state when the
/// reply arrives, so a slow reply cannot raise a false alarm.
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
        /// The other member has seen more progress from the caller than the caller has on disk. So
        /// the caller's directory is a backup or a clone, and the real member has run on elsewhere.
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
    /// Only in a reply: how much of the caller's progress the sender has seen; nil if the sender
    /// does not list the caller as a member.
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

    /// What a reply means for this node. `self` must be the roll call that this node would send
    /// now, not the one that it sent.
    ///
    /// - Parameter plansRegrouping: this node is about to take a new cluster id, which the other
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

/// A cluster's id, split into its parts: `lineage_generation_tag`. The id changes whenever the
/// members regroup, which means that they start again with empty NATS servers.
public struct ClusterID {
    /// The part that stays the same in all ids of one cluster.
    public let lineage: Substring
    /// The version of the membership with which the id began; 0 for the first id.
    public let generation: UInt64

    public init(_ text: String) {
        let parts = text.split(separator: "_")
        lineage = parts.first ?? ""
        generation = parts.dropFirst().first.flatMap { UInt64($0) } ?? 0
    }

    /// The first id of a cluster whose founder already has a lineage. The same node may found a
    /// cluster more than once, and `tag` makes those ids differ.
    public static func first(lineage: String, tag: Substring) -> String { "\(lineage)_0_\(tag)" }

    /// The id that these members use after they regroup. `tag` distinguishes two regroupings with
    /// the same generation.
    public func next(for membership: Membership, tag: String) -> String {
        "\(lineage)_\(membership.number)_\(tag)"
    }
}
