import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Finds the patterns that match a channel, and limits the time that users' patterns take.
///
/// PUBLISH waits for its shards, so slow patterns slow only their publishers. Other messages wait in a
/// queue that all users share: those of topics, of keyspace notifications, and of other nodes. There,
/// a user's slow patterns would make everybody late, so that user is disconnected instead.
struct PatternMatching {
    /// A message may take this long without counting. Its other work takes about as long.
    private static var freeNs: UInt64 { 50_000 }
    /// Patterns may take a quarter of the shard's time, and this much more in a burst.
    private static var debtNsMax: UInt64 { 100_000_000 }
    /// Anybody may publish to long channels, so a user with few patterns is never blamed for them.
    private static var blamelessUnitsMax: Int { 8 }

    private var debtNs: UInt64 = 0
    private var chargedAtNs: UInt64 = 0

    /// `isQueued`: no publisher waits for the message.
    static func patterns(matching channel: RawSpan, isQueued: Bool, on shard: inout Shard)
        -> [Channels.NameID]
    {
        var candidates: [Channels.NameID] = []
        shard[.redis].channels.findCandidatePatterns(for: channel, into: &candidates)
        var found: [Channels.NameID] = []
        var ofUsers: [Channels.NameID] = []
        for id in candidates {
            guard let payer = firstSubscriber(of: id, on: &shard) else { continue }
            if isQueued, shard.tenant(of: payer) != .backend {
                ofUsers.append(id)
            } else if matches(id, channel, on: &shard) {
                found.append(id)
            }
        }
        guard !ofUsers.isEmpty else { return found }
        let (beganNs, processorNs) = (Clock.monotonicNs(), Clock.threadCPUTimeNs())
        for id in ofUsers where matches(id, channel, on: &shard) { found.append(id) }
        let spentNs = Clock.threadCPUTimeNs() - processorNs
        if !shard[.redis].patternMatching.tryCharge(spentNs, during: beganNs...Clock.monotonicNs())
        {
            disconnectLargestHolder(of: ofUsers, on: &shard)
        }
        return found
    }

    /// False: the patterns have taken too long. Half of the debt stays, so that a user gains little
    /// by subscribing again.
    ///
    /// Only the pauses between messages pay off the debt. Otherwise a shard that gets a quarter of a
    /// processor, on a busy machine or under a quota, could spend all of it here.
    private mutating func tryCharge(_ spentNs: UInt64, during timeNs: ClosedRange<UInt64>) -> Bool {
        guard spentNs > Self.freeNs else { return true }
        debtNs -= min(debtNs, (timeNs.lowerBound &- chargedAtNs) / 3)
        debtNs += spentNs - Self.freeNs
        chargedAtNs = timeNs.upperBound
        guard debtNs > Self.debtNsMax else { return true }
        debtNs = Self.debtNsMax / 2
        return false
    }

    private static func matches(_ id: Channels.NameID, _ channel: RawSpan, on shard: inout Shard)
        -> Bool
    {
        let pattern = shard[.redis].channels.patternText(of: id)
        return Glob.matches(pattern.bytes, channel)
    }

    /// Its tenant answers for the pattern. nil: all subscribers have left.
    private static func firstSubscriber(of id: Channels.NameID, on shard: inout Shard)
        -> Connection?
    {
        var next = shard[.redis].channels.firstSubscription(ofPattern: id)
        while next != .null {
            if let number = shard[.redis].channels.connection(of: next) {
                let connection = shard.transport.connection(number)
                if connection.state == .open { return connection }
            }
            next = shard[.redis].channels.subscription(after: next)
        }
        return nil
    }

    private static func disconnectLargestHolder(
        of patterns: [Channels.NameID], on shard: inout Shard
    ) {
        var holders: [Tenant: (units: Int, connections: Set<UInt32>)] = [:]
        for id in patterns {
            guard let connection = firstSubscriber(of: id, on: &shard) else { continue }
            let tenant = shard.tenant(of: connection)
            let bytes = shard[.redis].channels.patternText(of: id).count
            holders[tenant, default: (0, [])].units += Channels.matchCostUnits(patternBytes: bytes)
            holders[tenant]?.connections.insert(connection.number)
        }
        guard let largest = holders.values.max(by: { $0.units < $1.units }),
            largest.units > blamelessUnitsMax
        else { return }
        for number in largest.connections {
            let connection = shard.transport.connection(number)
            shard.recordForcedClose(
                of: connection, because: "The client's Redis patterns took too long to match")
            shard.abortConnection(connection)
        }
    }
}
