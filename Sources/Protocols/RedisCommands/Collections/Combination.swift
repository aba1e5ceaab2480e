import Keyspace
import Safety
import Wire

/// The sources and options of a union, an intersection or a difference.
///
/// The command's first step reads them from its arguments, and later steps use them again.
/// Otherwise every step would cost as much as the request is long.
public final class Combination {
    enum Operation {
        case union, intersection, difference

        init(of command: RESPCommand) {
            switch command {
            case .sunion, .sunionstore, .zunion, .zunionstore: self = .union
            case .sdiff, .sdiffstore, .zdiff, .zdiffstore: self = .difference
            default: self = .intersection
            }
        }
    }

    enum Aggregate { case sum, min, max }

    struct Options {
        /// One for each source, or none.
        var weights: [Double] = []
        var aggregate = Aggregate.sum
        var withScores = false
        /// SINTERCARD and ZINTERCARD stop counting here.
        var limit = Int.max
    }

    /// The most collections in which it is cheap to look up every member.
    static let searchedSetsMax = 8

    let operation: Operation
    /// The positions of the sources' keys among the command's arguments.
    let keyIndices: [Int]
    let options: Options
    /// For a difference with many small collections: one bit for each rank of the first source. A
    /// bit is set if another source has that member. Any other combination has no bits.
    private var excluded: [UInt64] = []
    private var hasMarkedAll = false
    private var nextRank = 0

    /// Removes the empty sources that cannot change the result.
    init(
        _ operation: Operation, of sources: inout [Members], at keyIndices: [Int],
        _ options: Options = Options()
    ) {
        let kept = sources.indices.filter {
            !sources[$0].isEmpty || operation == .intersection
                || (operation == .difference && $0 == 0)
        }
        var options = options
        if !options.weights.isEmpty { options.weights = kept.map { options.weights[$0] } }
        sources = kept.map { sources[$0] }
        self.operation = operation
        self.keyIndices = kept.map { keyIndices[$0] }
        self.options = options
        guard operation == .difference, sources.count - 1 > Self.searchedSetsMax else { return }
        let lookups = Self.lookupCost(of: sources[0]) * (sources.count - 1)
        // A mark costs about two lookups.
        if 2 * sources.dropFirst().reduce(0, { $0 + Self.lookupCost(of: $1) }) < lookups {
            excluded = Array(repeating: 0, count: sources[0].count / 64 + 1)
        }
    }

    /// The cost of looking up each member once. Hashing 256 bytes costs about one more lookup.
    private static func lookupCost(of members: Members) -> Int {
        members.count + members.bytes / 256
    }

    /// Whether each member that is visited may be looked up in every source.
    var searchesAllSources: Bool { operation != .union && excluded.isEmpty }

    /// Passes the members of the first source that are in no other source to `body`. False: there
    /// are more.
    @unsafe func visitNextOfDifference(
        _ walk: inout MembersWalk, sources: [Members], _ body: (Member) -> Void
    )
        -> Bool
    {
        let first = sources[0]
        let others = Array(sources.dropFirst())
        if excluded.isEmpty {
            // Every lookup hashes the name again, so a step with many sources takes fewer bytes.
            let bytesMax = MembersWalk.stepBytesMax / max(1, others.count / Self.searchedSetsMax)
            return unsafe walk.visitNext(0..<first.count, of: first, toBytes: bytesMax) { member in
                for other in others
                where unsafe member.name.count <= other.bytes && other.contains(member.name) {
                    return
                }
                body(member)
            }
        }
        if !hasMarkedAll {
            hasMarkedAll = unsafe walk.visitNext(of: others) { _, member in
                guard let rank = unsafe first.rank(of: member.name) else { return }
                excluded[rank / 64] |= 1 << UInt64(rank % 64)
            }
            guard hasMarkedAll else { return false }
        }
        return unsafe walk.visitNext(0..<first.count, of: first) { member in
            if excluded[nextRank / 64] >> UInt64(nextRank % 64) & 1 == 0 { body(member) }
            nextRank += 1
        }
    }
}
