public import Cluster
public import Keyspace

/// A query to other members, on behalf of a shard.
public struct PeerQuery: Sendable {
    public enum Subject: Sendable {
        /// Waits until this node has the writes of the stamp's origin, up to the stamp.
        case writes(upTo: Stamp)
        /// The same, but some of them may still be parked behind the locks of their keys.
        case receivedWrites(upTo: Stamp)
        /// Waits until this node has all writes that the living members have made so far.
        case allWrites
        /// Waits until this node has caught up with a majority, and has what the healthy members
        /// wrote before they were as far in the strong log as it is now.
        case writesBeforeLog
        /// Succeeds once every member has applied the strong log as far as this node has now.
        case strongLogOnAll
        /// Waits until all shards have merged what this node has received so far. That includes the
        /// whole of a copy that has begun, and the strong log up to this stamp.
        case merged(agreedUpTo: Stamp)
        /// Adds up the subscribers of a key in the shared space.
        case subscribers(table: [UInt8], key: [UInt8])
        /// Succeeds if every member has these versions on its disk.
        case versions([Entry])
        /// Waits until the map has this rule `spread` for a shared table.
        case spread(table: [UInt8], Bool)
        /// Asks one member, or all that live, about their clients.
        case clients(of: Origin?, AdminQuestion)
        /// Lists the problems of all members that live.
        case problems
    }

    public static let timeoutMs: Int64 = 5000
    /// Short, because syncs and moves of the lease wait for the reply.
    public static let versionsTimeoutMs: Int64 = 500

    let subject: Subject
    let shard: Int
    public let number: UInt64

    public init(subject: Subject, shard: Int, number: UInt64) {
        self.subject = subject
        self.shard = shard
        self.number = number
    }

    /// What the shards must have passed before the query ends.
    var barrier: Barrier {
        switch subject {
        case .writes, .allWrites, .merged: .merged
        // Drafts follow this query, and each of them waits for the parked changes of its own keys.
        case .writesBeforeLog: .received
        case .receivedWrites, .strongLogOnAll, .subscribers, .versions, .spread, .clients,
            .problems:
            .received
        }
    }
}

/// Asks the other members on behalf of the shards, and answers their questions about this node's
/// chain and its disk.
final class PeerQueries: ClusterPart {
    private struct Pending {
        let query: PeerQuery
        let beganMs: Int64
        /// How far this node had applied the strong log then.
        let ownSequence: UInt64
        var repeatMs: Int64 = 0
        var counts: [Origin: Int] = [:]
        var connections: [Origin: ConnectionRows] = [:]
        /// The end of each origin's chain of changes, as reported at some time after the request.
        var marks: [Origin: Mark] = [:]
        /// How far each member had applied the strong log then.
        var sequences: [Origin: UInt64] = [:]
    }

    /// Above this many pending inquiries the timeout is short, so that forged tokens cannot
    /// crowd out real ones.
    private static let crowdedCount = 2048
    private static let crowdedMs: Int64 = 100
    private static let repeatQueryMs: Int64 = 200
    /// A person waits for the list of connections. Making one takes a member milliseconds, so the
    /// request is repeated only once.
    private static let connectionsMs: Int64 = 2000
    /// An engine that stores nothing must not keep the other members unready for ever.
    private static let withholdMsMax: Int64 = 10_000

    let core: MemberCore
    private let leases: Leases
    private let catchUp: CatchUp
    private var queries: [UInt64: Pending] = [:]
    /// Since when this node has left the requests of other members' rounds unanswered.
    private var withholdsSinceMs: Int64?

    init(_ core: MemberCore, leases: Leases, catchUp: CatchUp) {
        self.core = core
        self.leases = leases
        self.catchUp = catchUp
    }

    // MARK: Asking

    func begin(_ query: PeerQuery) {
        // The id is random, so that a late reply from before a restart cannot match.
        queries[UInt64.random(in: 0 ... .max)] = Pending(
            query: query, beganMs: nowMs, ownSequence: local.journal.sequence)
    }

    func receive(reply: PeerMessage, from sender: Origin) {
        switch reply {
        case .end(let id, let mark): queries[id]?.marks[sender] = mark
        case .applied(let id, let sequence):
            // The end that belongs to this sequence follows.
            queries[id]?.marks[sender] = nil
            queries[id]?.sequences[sender] = sequence
        case .subscribers(let id, let count): queries[id]?.counts[sender] = Int(count)
        case .hasVersions(let id): queries[id]?.counts[sender] = 1
        case .connections(let id, let rows):
            // A repeated request finds the connection closed, so the first reply counts.
            if queries[id]?.connections[sender] == nil { queries[id]?.connections[sender] = rows }
        default: break
        }
    }

    /// Once a turn.
    func poll() {
        guard !queries.isEmpty else { return }
        let living = roster.living
        for (id, pending) in queries { poll(pending, id: id, living: living) }
    }

    private func poll(_ pending: Pending, id: UInt64, living: Set<Origin>) {
        let query = pending.query
        let waitMs = queries.count > Self.crowdedCount ? Self.crowdedMs : PeerQuery.timeoutMs
        var isLate = nowMs >= pending.beganMs + waitMs
        var request = PeerMessage.requestEnd(id: id)
        var silent: [Origin] = []
        var repeatMs = Self.repeatQueryMs
        let isMet: Bool
        switch query.subject {
        case .writes(let stamp) where stamp.origin == 0,
            .receivedWrites(let stamp) where stamp.origin == 0:
            isMet = local.file.committedStamp >= stamp
        case .writes(let stamp), .receivedWrites(let stamp):
            // On a full disk, the member's shards would answer only when there is space again.
            request = .requestEnd(id: id, isPrompt: roster.health[stamp.origin] == .diskFull)
            let mark = pending.marks[stamp.origin]
            if mark == nil { silent = [stamp.origin] }
            isMet = local.replica?.hasWrites(upTo: stamp, before: mark) == true
        case .allWrites:
            silent = living.filter { pending.marks[$0] == nil }
            isMet = hasAllWrites(of: living, for: pending)
        case .writesBeforeLog:
            repeatMs = TurnClock.soonMs
            // A member that has just joined has written nothing, and may not listen yet.
            let writers = roster.healthy.filter { local.replica?.marks[$0]?.epoch ?? 0 > 0 }
            silent = writers.filter {
                pending.marks[$0] == nil || pending.sequences[$0] ?? 0 < pending.ownSequence
            }
            let isCaughtUp = catchUp.isDone && !catchUp.needsRound && roster.hasMajority
            isMet = isCaughtUp && silent.isEmpty && hasAllWrites(of: writers, for: pending)
        case .strongLogOnAll:
            repeatMs = TurnClock.soonMs
            silent = others.filter { pending.sequences[$0] ?? 0 < pending.ownSequence }
            isMet = silent.isEmpty
        case .merged(let stamp):
            // A copy brings its records in no order. `end` waits for the shards.
            isMet = local.file.committedStamp >= stamp && !incomingCopy.isPartial
        case .spread(let table, let rule):
            isMet = local.map?.isSpread(.shared, table: table) ?? rule == rule
        case .subscribers(let table, let key):
            request = .requestSubscribers(id: id, table: table, key: key)
            silent = living.filter { pending.counts[$0] == nil }
            if silent.isEmpty || isLate {
                return end(id, result: pending.counts.values.reduce(0, +))
            }
            isMet = false
        case .versions(let versions):
            let map = local.map?.number ?? 0
            request = .requestVersions(id: id, versions, map: map)
            silent = otherReplicas(of: versions).filter { pending.counts[$0] == nil }
            isLate =
                nowMs - pending.beganMs >= PeerQuery.versionsTimeoutMs
                || !leases.responsive.isSuperset(of: silent)
                || local.replica?.mayConfirmSplices(underMap: map) == false
            isMet = silent.isEmpty
        case .clients, .problems:
            var member: Origin?
            request = .requestProblems(id: id)
            if case .clients(let only, let question) = query.subject {
                member = only
                request = .requestClients(id: id, question)
            }
            silent = living.filter { $0 == member ?? $0 && pending.connections[$0] == nil }
            if silent.isEmpty || nowMs - pending.beganMs >= Self.connectionsMs {
                queries[id] = nil
                return exchange.send(
                    .connectionsListed(number: query.number, pending.connections), to: query.shard)
            }
            isMet = false
            repeatMs = Self.connectionsMs / 2
        }
        if isMet || isLate { return end(id, result: isMet ? 0 : nil) }
        guard nowMs >= pending.repeatMs else { return }
        queries[id]?.repeatMs = nowMs + repeatMs
        for origin in silent { chain.send(request, to: origin) }
    }

    private func end(_ id: UInt64, result: Int?) {
        guard let query = queries.removeValue(forKey: id)?.query else { return }
        shards.after(query.barrier) { [exchange] in
            exchange.send(.queryEnded(number: query.number, result), to: query.shard)
        }
    }

    private func hasAllWrites(of origins: Set<Origin>, for pending: Pending) -> Bool {
        local.journal.hasAppliedStrongLog(upTo: pending.sequences)
            && origins.allSatisfy { origin in
                let latest = Stamp(rawValue: ~0xFF | UInt64(origin))
                return local.replica?.hasWrites(upTo: latest, before: pending.marks[origin]) == true
            }
    }

    /// The other members that keep any of these records.
    private func otherReplicas(of entries: [Entry]) -> [Origin] {
        guard let map = local.map else { return others }
        var groups: GroupSet = []
        for entry in entries {
            guard let group = map.group(of: entry) else { return others }
            groups.insert(group: group)
        }
        return others.filter { origin in groups.contains { map.groups[$0].roles[origin] != nil } }
    }

    // MARK: Answering

    func confirm(_ versions: [Entry], underMap map: UInt64, id: UInt64, to caller: Origin) {
        guard !shards.isClosed, !exchange.isMergeBacklogFull,
            local.replica?.mayConfirmSplices(underMap: map) == true
        else { return }
        shards.after(.stored(versions)) { self.chain.send(.hasVersions(id: id), to: caller) }
    }

    func sendChainEndAfterBarrier(id: UInt64, to caller: Origin) {
        shards.after(.sent) { [self, sequence = local.journal.sequence] in
            // While the replica resends its writes from earlier runs, its chain is incomplete.
            if local.replica?.isRepeating == false {
                sendChainEnd(sequence: sequence, id: id, to: caller)
            }
        }
    }

    /// A member's round of catching up must not end before this node has resent the writes that it
    /// has acknowledged. The id 0 asks only for a heartbeat.
    func sendChainEndPromptly(id: UInt64, to caller: Origin, hasUnchainedWrites: Bool) {
        if !hasUnchainedWrites || !roster.hasMajority {
            withholdsSinceMs = nil
        } else if id != 0 {
            let sinceMs = withholdsSinceMs ?? nowMs
            withholdsSinceMs = sinceMs
            if nowMs < sinceMs + Self.withholdMsMax { return }
        }
        sendChainEnd(sequence: local.journal.sequence, id: id, to: caller)
    }

    private func sendChainEnd(sequence: UInt64, id: UInt64, to caller: Origin) {
        guard let end = local.replica?.end else { return }
        chain.send(.applied(id: id, sequence: sequence), to: caller)
        chain.send(.end(id: id, end), to: caller)
    }
}
