import Keyspace
import Cluster
import Journal
import ShardRuntime
import Storage

/// One node's backup as a part of the cluster's, on that node or on the one that gathers.
final class BackupPart {
    let label: PartLabel
    /// Set on the node that makes the part.
    let backup: LiveBackup?
    fileprivate(set) var flow: Flow?
    /// Known once the snapshot has ended.
    private(set) var totalBytes: Int?
    private(set) var next = LiveBackup.ReadResult.waiting
    /// The other node has asked for the next block.
    private var isBlockRequested = true

    init(_ label: PartLabel, backup: LiveBackup? = nil, flow: Flow? = nil) {
        self.label = label
        self.backup = backup
        self.flow = flow
    }

    /// Takes what this node's backup has ready.
    fileprivate func pollNextBlock() {
        guard let backup, case .waiting = next else { return }
        next = backup.takeNextBlock()
        if case .block(_, let bytes, _) = next { totalBytes = bytes }
    }

    fileprivate func takeNextBlock() -> LiveBackup.ReadResult {
        defer { next = .waiting }
        return next
    }

    func requestBlock() { isBlockRequested = true }

    /// The next block for the other node, if it has asked for one.
    func takeRequestedBlock() -> LiveBackup.ReadResult {
        guard isBlockRequested else { return .waiting }
        pollNextBlock()
        if case .block = next { isBlockRequested = false }
        return takeNextBlock()
    }

    func failIfMoved(under mapView: MapView) {
        let isServed =
            label.groups.isSubset(of: mapView.served) && label.exceptions == mapView.map.exceptions
        if totalBytes == nil, !isServed {
            next = .failed("groups have moved during the snapshot: try again")
        }
    }

    fileprivate func receive(_ event: FlowEvent, from flow: Flow, on shard: inout Shard) {
        switch event {
        case .writable: break
        case .ended: next = .failed("a replica does not respond, or is not ready")
        case .message(let text, PartMessage.failure.rawValue):
            next = .failed("at a replica, " + String(decoding: text, as: UTF8.self))
            shard.closeFlow(flow)
        case .message(let bytes, let tag):
            var unpacker = Unpacker(bytes)
            let total = unpacker.read(Int.self)
            let isLast = tag == PartMessage.lastBlock.rawValue
            totalBytes = total
            next = .block(unpacker.readBytes(), totalBytes: total, isLast: isLast)
            if isLast { shard.closeFlow(flow) }
        }
    }
}

/// The backup of a cluster with a map: the backups of enough nodes to cover all groups, one after
/// the other. This node's is the first.
final class GatheredBackup {
    private(set) var parts: [BackupPart] = []
    /// What goes before each part, and after the last. Empty until all parts have a length.
    private var frames: [[UInt8]] = []
    private var totalBytes = 0
    private var current = 0
    private var haveOthersBegun = false

    /// nil: a group has no living replica.
    init?(
        withOwn own: LiveBackup, under mapView: MapView, for connection: Connection,
        on shard: inout Shard
    ) {
        guard mapView.orphans.isEmpty else { return nil }
        let index = connection.number
        parts = [
            BackupPart(
                PartLabel(groups: mapView.served, exceptions: mapView.map.exceptions), backup: own)
        ]
        let others = mapView.living.sorted().map {
            (node: $0, groups: mapView.groups(offeredBy: $0))
        }
        var left = GroupSet.all.subtracting(mapView.served)
        while !left.isEmpty,
            let (node, served) = others.max(by: {
                $0.groups.intersection(left).count < $1.groups.intersection(left).count
            })
        {
            let part = BackupPart(
                PartLabel(groups: served.intersection(left), exceptions: mapView.map.exceptions))
            left.subtract(served)
            parts.append(part)
            part.flow = shard.openFlow(
                to: node, shard: shard.shardIndex, kind: .backup, first: part.label.encoded
            ) {
                shard, flow, event in
                part.receive(event, from: flow, on: &shard)
                shard.makeRunnable(shard.transport.connection(index))
            }
        }
    }

    func nextBlock(on shard: inout Shard) -> LiveBackup.ReadResult {
        let parts = self.parts
        parts[0].pollNextBlock()
        for part in parts { if case .failed = part.next { return part.next } }
        if parts[0].totalBytes != nil, !haveOthersBegun {
            haveOthersBegun = true
            for flow in parts.compactMap(\.flow) {
                shard.sendFlowMessage([], tag: PartMessage.begin.rawValue, on: flow)
            }
        }
        if frames.isEmpty {
            let sized = parts.compactMap { part in part.totalBytes.map { (part.label.encoded, $0) }
            }
            guard sized.count == parts.count else { return .waiting }
            (frames, totalBytes) = BackupWriter.framing(around: sized)
        }
        let index = current
        let part = parts[current]
        guard case .block(let block, _, let endsPart) = part.takeNextBlock() else {
            return .waiting
        }
        var bytes = frames[index] + block
        frames[index] = []
        let isLast = endsPart && index == parts.count - 1
        if isLast {
            bytes += frames[index + 1]
        } else if endsPart {
            current += 1
        } else if let flow = part.flow {
            shard.sendFlowMessage([], tag: PartMessage.wantBlock.rawValue, on: flow)
        }
        return .block(bytes, totalBytes: totalBytes, isLast: isLast)
    }
}

enum PartMessage: UInt8 {
    /// Takes the snapshot. It is later than the first part's, so it has the bytes of all its files.
    case begin
    case wantBlock
    /// The part's length, and the block.
    case block, lastBlock
    case failure
}
