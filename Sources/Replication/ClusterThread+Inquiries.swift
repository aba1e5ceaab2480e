public import Cluster
public import Keyspace

/// A question to other members, on behalf of a shard.
public struct Inquiry: Sendable {
    public enum Subject: Sendable {
        /// Waits until this node has the writes of the stamp's origin, up to the stamp.
        case writes(upTo: Stamp)
        /// Adds up the subscribers of a key in the shared space.
        case subscribers(table: [UInt8], key: [UInt8])
        /// Succeeds if every member has these versions on its disk.
        case versions([Entry])
    }

    /// Short, because syncs and moves of the home wait for the answer.
    public static let versionsTimeoutMs: Int64 = 500

    var subject: Subject
    var shard: Int
    public var number: UInt64

    var beganMs: Int64 = 0
    var repeatMs: Int64 = 0
    var counts: [Origin: Int] = [:]
    /// The end of the origin's chain of changes, as reported at some time after the write.
    var mark: Mark?

    public init(subject: Subject, shard: Int, number: UInt64) {
        self.subject = subject
        self.shard = shard
        self.number = number
    }
}

extension ClusterThread {
    private static let inquiryMs: Int64 = 5000
    /// Above this many pending inquiries the timeout is short, so that forged tokens cannot
    /// crowd out real ones.
    private static let crowdedCount = 2048
    private static let crowdedMs: Int64 = 100
    private static let inquireEveryMs: Int64 = 200

    func begin(_ inquiry: Inquiry) {
        var inquiry = inquiry
        inquiry.beganMs = nowMs
        // The id is random, so that a late answer from before a restart cannot match.
        inquiries[UInt64.random(in: 0 ... .max)] = inquiry
    }

    func tendInquiries() {
        for (id, inquiry) in inquiries {
            let waitMs = inquiries.count > Self.crowdedCount ? Self.crowdedMs : Self.inquiryMs
            var isLate = nowMs >= inquiry.beganMs + waitMs
            let question: Note
            var silent: [Origin] = []
            let result: Int?
            switch inquiry.subject {
            case .writes(let stamp) where stamp.origin == 0:
                question = .askEnd(id: id)
                result = ledger.next.agreedStamp >= stamp ? 0 : nil
            case .writes(let stamp):
                question = .askEnd(id: id)
                if inquiry.mark == nil { silent = [stamp.origin] }
                result = replica?.has(stamp, before: inquiry.mark) == true ? 0 : nil
            case .subscribers(let table, let key):
                question = .askSubscribers(id: id, table: table, key: key)
                silent = living.filter { inquiry.counts[$0] == nil }
                let isOver = silent.isEmpty || isLate
                result = isOver ? inquiry.counts.values.reduce(0, +) : nil
            case .versions(let versions):
                question = .askVersions(id: id, versions)
                silent = others.filter { inquiry.counts[$0] == nil }
                isLate =
                    nowMs - inquiry.beganMs >= Inquiry.versionsTimeoutMs
                    || !responsive.isSuperset(of: silent)
                result = silent.isEmpty ? 0 : nil
            }
            if result != nil || isLate {
                inquiries[id] = nil
                setBarrier(.merged) {
                    $0.exchange.send(.inquired(number: inquiry.number, result), to: inquiry.shard)
                }
            } else if nowMs >= inquiry.repeatMs {
                inquiries[id]?.repeatMs = nowMs + Self.inquireEveryMs
                for origin in silent { send(question, to: origin) }
            }
        }
    }

    func sendEnd(_ id: UInt64, to asker: Origin) {
        setBarrier(.sent) { thread in
            // While the replica resends its writes from earlier runs, its chain is incomplete.
            guard let replica = thread.replica, !replica.isRepeating else { return }
            thread.send(.end(id: id, replica.end), to: asker)
        }
    }
}
