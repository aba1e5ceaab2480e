import Cluster
public import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// Finds the logs of one table that a restore has sent, and that the cluster lacks in whole or in
/// part.
struct RestoreCheck: GatherJob {
    static let kind = FlowKind.restoreCheck

    /// The positions of such logs in the request.
    struct Missing: GatherResult {
        var positions: [UInt32] = []

        init() {}
        init(joining parts: [Missing]) { positions = parts.flatMap(\.positions).sorted() }

        init(from unpacker: inout Unpacker) {
            positions = (0..<unpacker.readCount(bytesMin: 4)).map { _ in unpacker.read(UInt32.self)
            }
        }

        func pack(into packer: inout Packer) {
            packer.put(UInt32(positions.count))
            for position in positions { packer.put(position) }
        }
    }

    let table: TableNumber
    var groups: GroupSet?
    private let logs: [LogExpectation]
    private var position = 0
    private var missing = Missing()

    /// nil: the bytes are no list of logs, or the node has too many tables.
    init?(from unpacker: inout Unpacker, on shard: inout Shard) {
        guard let table = shard.store.unpackTable(from: &unpacker, adding: true) else { return nil }
        self.table = table
        logs = (0..<unpacker.readCount(bytesMin: 4)).map { _ in LogExpectation(from: &unpacker) }
        guard unpacker.isValid, unpacker.remainingBytes == 0 else { return nil }
    }

    static func unpack(from unpacker: inout Unpacker, flow _: Flow, on shard: inout Shard) -> Self?
    {
        Self(from: &unpacker, on: &shard)
    }

    func pack(into packer: inout Packer, on shard: inout Shard) {
        shard.store.packTable(table, into: &packer)
        packer.put(UInt32(logs.count))
        for log in logs { log.pack(into: &packer) }
    }

    mutating func step(on shard: inout Shard) -> JobStep<Missing> {
        guard position < logs.count else { return .done(missing) }
        let log = logs[position]
        let group = shard.store.group(of: log.key.bytes, in: table)
        let isMine = Slot.shard(ofGroup: group, shards: shard.store.shardCount) == shard.shardIndex
        if isMine, groups?.has(group) ?? true, !shard.store.hasLog(log, in: table) {
            missing.positions.append(UInt32(position))
        }
        position += 1
        return .more
    }
}

extension Shard {
    /// Reads a list of restored logs. `then` gets the positions of those that are not whole.
    public mutating func checkRestore(
        of bytes: [UInt8], then: @escaping (inout Shard, Result<[UInt32], RequestRefusal>) -> Void
    ) throws(RequestRefusal) {
        var unpacker = Unpacker(bytes)
        guard let job = RestoreCheck(from: &unpacker, on: &self) else {
            throw RequestRefusal(
                status: .badRequest,
                message: "The body is no list of logs, or the node has too many tables")
        }
        let freshness: Freshness = store.isInCluster ? [.committed, .acknowledged] : []
        gather(job, in: job.table, having: freshness) { shard, result in
            let positions = result.map(\.positions).mapError {
                RequestRefusal(status: .serviceUnavailable, message: ErrorText($0.message))
            }
            then(&shard, positions)
        }
    }
}
