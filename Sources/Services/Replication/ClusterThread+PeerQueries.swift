public import Cluster
public import Keyspace

/// A query to other members, on behalf of a shard.
public struct PeerQuery: Sendable {
    public enum Subject: Sendable {
        /// Waits until this node has the writes of the stamp's origin, up to the stamp.
        case writes(upTo: Stamp)
        /// Waits until this node has all writes that the living members have made so far.
        case allWrites
        /// Waits until this node has caught up with a majority, and has what the healthy members
        /// wrote before they were as far in the strong log as it is now.
        case writesBeforeLog
        /// Succeeds once every member has applied the strong log as far as this node has now.
        case strongLogOnAll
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

    /// Short, because syncs and moves of the lease wait for the reply.
    public static let versionsTimeoutMs: Int64 = 500

    var subject: Subject
    var shard: Int
    public var number: UInt64

    var beganMs: Int64 = 0
    /// How far this node had applied the strong log then.
    var ownSequence: UInt64 = 0
    var repeatMs: Int64 = 0
    var counts: [Origin: Int] = [:]
    var connections: [Origin: ConnectionRows] = [:]
    /// The end of each origin's chain of changes, as reported at some time after the request.
    var marks: [Origin: Mark] = [:]
    /// How far each member had applied the strong log then.
    var sequences: [Origin: UInt64] = [:]

    public init(subject: Subject, shard: Int, number: UInt64) {
        self.subject = subject
        self.shard = shard
        self.number = number
    }
}

extension ClusterThread {
    private static let queryMs: Int64 = 5000
    /// Above this many pending inquiries the timeout is short, so that forged tokens cannot
    /// crowd out real ones.
    private static let crowdedCount = 2048
    private static let crowdedMs: Int64 = 100
    private static let repeatQueryMs: Int64 = 200
    /// A person waits for the list of connections. Making one takes a member milliseconds, so the
    /// request is repeated only once.
    private static let connectionsMs: Int64 = 2000

    func begin(_ query: PeerQuery) {
        var query = query
        query.beganMs = nowMs
        query.ownSequence = journal.sequence
        // The id is random, so that a late reply from before a restart cannot match.
        queries[UInt64.random(in: 0 ... .max)] = query
    }

    func pollPeerQueries() {
        for (id, query) in queries {
            let waitMs = queries.count > Self.crowdedCount ? Self.crowdedMs : Self.queryMs
            var isLate = nowMs >= query.beganMs + waitMs
            let request: PeerMessage
            var silent: [Origin] = []
            var repeatMs = Self.repeatQueryMs
            let result: Int?
            switch query.subject {
            case .writes(let stamp) where stamp.origin == 0:
                request = .requestEnd(id: id)
                result = journal.next.committedStamp >= stamp ? 0 : nil
            case .writes(let stamp):
                // On a full disk, the member's shards would answer only when there is space again.
                request = .requestEnd(id: id, isPrompt: health.others[stamp.origin] == .diskFull)
                let mark = query.marks[stamp.origin]
                if mark == nil { silent = [stamp.origin] }
                result = replica?.hasWrites(upTo: stamp, before: mark) == true ? 0 : nil
            case .allWrites:
                request = .requestEnd(id: id)
                silent = living.filter { query.marks[$0] == nil }
                result = hasAllWrites(of: living, for: query) ? 0 : nil
            case .writesBeforeLog:
                request = .requestEnd(id: id)
                repeatMs = Self.soonMs
                // A member that has just joined has written nothing, and may not listen yet.
                let writers = living.filter {
                    replica?.marks[$0]?.epoch ?? 0 > 0 && health.others[$0]?.isUnhealthy != true
                }
                silent = writers.filter {
                    query.marks[$0] == nil || query.sequences[$0] ?? 0 < query.ownSequence
                }
                let isCaughtUp =
                    catchUp == .done && !readiness.needsRound
                    && 2 * (living.count + 1) > others.count + 1
                result =
                    isCaughtUp && silent.isEmpty && hasAllWrites(of: writers, for: query) ? 0 : nil
            case .strongLogOnAll:
                request = .requestEnd(id: id)
                repeatMs = Self.soonMs
                silent = others.filter { query.sequences[$0] ?? 0 < query.ownSequence }
                result = silent.isEmpty ? 0 : nil
            case .spread(let table, let rule):
                request = .requestEnd(id: id)
                result = replica?.map?.isSpread(.shared, table: table) ?? rule == rule ? 0 : nil
            case .subscribers(let table, let key):
                request = .requestSubscribers(id: id, table: table, key: key)
                silent = living.filter { query.counts[$0] == nil }
                let isOver = silent.isEmpty || isLate
                result = isOver ? query.counts.values.reduce(0, +) : nil
            case .versions(let versions):
                let map = replica?.map?.number ?? 0
                request = .requestVersions(id: id, versions, map: map)
                silent = otherReplicas(of: versions).filter { query.counts[$0] == nil }
                isLate =
                    nowMs - query.beganMs >= PeerQuery.versionsTimeoutMs
                    || !responsive.isSuperset(of: silent)
                    || replica?.mayConfirmSplices(underMap: map) == false
                result = silent.isEmpty ? 0 : nil
            case .clients, .problems:
                var member: Origin?
                if case .clients(let only, let question) = query.subject {
                    member = only
                    request = .requestClients(id: id, question)
                } else {
                    request = .requestProblems(id: id)
                }
                silent = living.filter { $0 == member ?? $0 && query.connections[$0] == nil }
                if silent.isEmpty || nowMs - query.beganMs >= Self.connectionsMs {
                    queries[id] = nil
                    exchange.send(
                        .connectionsListed(number: query.number, query.connections), to: query.shard
                    )
                    continue
                }
                result = nil
                repeatMs = Self.connectionsMs / 2
            }
            if result != nil || isLate {
                queries[id] = nil
                awaitShardBarrier(.merged) {
                    $0.exchange.send(.queryEnded(number: query.number, result), to: query.shard)
                }
            } else if nowMs >= query.repeatMs {
                queries[id]?.repeatMs = nowMs + repeatMs
                for origin in silent { send(request, to: origin) }
            }
        }
    }

    private func hasAllWrites(of origins: Set<Origin>, for query: PeerQuery) -> Bool {
        hasAppliedStrongLog(upTo: query.sequences)
            && origins.allSatisfy { origin in
                let latest = Stamp(rawValue: ~0xFF | UInt64(origin))
                return replica?.hasWrites(upTo: latest, before: query.marks[origin]) == true
            }
    }

    /// The other members that keep any of these records.
    private func otherReplicas(of entries: [Entry]) -> [Origin] {
        guard let map = replica?.map else { return others }
        var groups: GroupSet = []
        for entry in entries {
            guard let group = map.group(of: entry) else { return others }
            groups.insert(group: group)
        }
        return others.filter { origin in groups.contains { map.groups[$0].roles[origin] != nil } }
    }

    func sendChainEndAfterBarrier(id: UInt64, to caller: Origin) {
        awaitShardBarrier(.sent) { [sequence = journal.sequence] thread in
            // While the replica resends its writes from earlier runs, its chain is incomplete.
            guard let replica = thread.replica, !replica.isRepeating else { return }
            thread.sendChainEnd(replica.end, sequence: sequence, id: id, to: caller)
        }
    }

    func sendChainEnd(_ end: Mark, sequence: UInt64, id: UInt64, to caller: Origin) {
        send(.applied(id: id, sequence: sequence), to: caller)
        send(.end(id: id, end), to: caller)
    }
}
