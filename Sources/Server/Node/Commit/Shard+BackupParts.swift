import Cluster
import Files
import Journal
import Machine
import Safety
import Storage

/// One node's backup as a part of the cluster's, on that node or on the one that gathers.
final class BackupPart {
    let label: PartLabel
    /// Set on the node that makes the part.
    var backup: LiveBackup?
    var flow: Flow?
    /// Known once the snapshot has ended.
    var totalBytes: Int?
    var next = LiveBackup.Next.waiting
    /// The other node has asked for the next block.
    var isWanted = true

    init(_ label: PartLabel, backup: LiveBackup? = nil) {
        self.label = label
        self.backup = backup
    }

    /// Takes what this node's backup has ready.
    fileprivate func poll() {
        guard let backup, case .waiting = next else { return }
        next = backup.next()
        if case .block(_, let bytes, _) = next { totalBytes = bytes }
    }

    fileprivate func take() -> LiveBackup.Next {
        defer { next = .waiting }
        return next
    }
}

/// The backup of a cluster with a map: the backups of enough nodes to cover all groups, one after
/// the other. This node's is the first.
final class GatheredBackup {
    var parts: [BackupPart] = []
    /// What goes before each part, and after the last. Empty until all parts have a length.
    var frames: [[UInt8]] = []
    var totalBytes = 0
    var current = 0
    var haveOthersBegun = false
}

private enum PartMessage: UInt8 {
    /// Takes the snapshot. It is later than the first part's, so it has the bytes of all its files.
    case begin
    case wantBlock
    /// The part's length, and the block.
    case block, lastBlock
    case failure
}

extension Shard {
    /// nil: a group has no living replica.
    mutating func gatherBackup(
        _ own: LiveBackup, under mapView: MapView, for connection: Connection
    )
        -> GatheredBackup?
    {
        guard mapView.orphans.isEmpty else { return nil }
        let gathered = GatheredBackup()
        let index = connection.number
        gathered.parts = [
            BackupPart(
                PartLabel(groups: mapView.served, exceptions: mapView.map.exceptions), backup: own)
        ]
        let others = mapView.living.sorted().map { (node: $0, groups: mapView.offered(by: $0)) }
        var left = GroupSet.all.subtracting(mapView.served)
        while !left.isEmpty,
            let (node, served) = others.max(by: {
                $0.groups.intersection(left).count < $1.groups.intersection(left).count
            })
        {
            let part = BackupPart(
                PartLabel(groups: served.intersection(left), exceptions: mapView.map.exceptions))
            left.subtract(served)
            gathered.parts.append(part)
            part.flow = openFlow(to: node, shard: number, kind: .backup, first: part.label.encoded)
            {
                shard, flow, event in
                shard.receive(event, of: part, flow)
                shard.makeRunnable(shard.transport.connection(index))
            }
        }
        return gathered
    }

    private mutating func receive(_ event: FlowEvent, of part: BackupPart, _ flow: Flow) {
        switch event {
        case .room: break
        case .ended: part.next = .failed("a replica does not respond, or is not ready")
        case .message(let text, PartMessage.failure.rawValue):
            part.next = .failed("at a replica, " + String(decoding: text, as: UTF8.self))
            close(flow)
        case .message(let bytes, let tag):
            var read = Unpacker(bytes)
            let total = read.take(Int.self)
            let isLast = tag == PartMessage.lastBlock.rawValue
            part.totalBytes = total
            part.next = .block(read.takeBytes(), totalBytes: total, isLast: isLast)
            if isLast { close(flow) }
        }
    }

    mutating func nextBlock(of gathered: GatheredBackup) -> LiveBackup.Next {
        let parts = gathered.parts
        parts[0].poll()
        for part in parts { if case .failed = part.next { return part.next } }
        if parts[0].totalBytes != nil, !gathered.haveOthersBegun {
            gathered.haveOthersBegun = true
            for flow in parts.compactMap(\.flow) {
                send([], tag: PartMessage.begin.rawValue, on: flow)
            }
        }
        if gathered.frames.isEmpty {
            let sized = parts.compactMap { part in part.totalBytes.map { (part.label.encoded, $0) }
            }
            guard sized.count == parts.count else { return .waiting }
            (gathered.frames, gathered.totalBytes) = BackupWriter.frames(around: sized)
        }
        let place = gathered.current
        let part = parts[gathered.current]
        guard case .block(let block, _, let endsPart) = part.take() else { return .waiting }
        var bytes = gathered.frames[place] + block
        gathered.frames[place] = []
        let isLast = endsPart && place == parts.count - 1
        if isLast {
            bytes += gathered.frames[place + 1]
        } else if endsPart {
            gathered.current += 1
        } else if let flow = part.flow {
            send([], tag: PartMessage.wantBlock.rawValue, on: flow)
        }
        return .block(bytes, totalBytes: gathered.totalBytes, isLast: isLast)
    }

    /// The map has changed. The sweep may remove records before a snapshot reaches them.
    mutating func placeBackups() {
        guard let mapView = store.mapView else { return }
        let own = snapshots.backups.values.compactMap { $0.gathered?.parts[0] }
        for part in own + snapshots.servedParts where part.totalBytes == nil {
            if !part.label.groups.isSubset(of: mapView.served)
                || part.label.exceptions != mapView.map.exceptions
            {
                part.next = .failed("groups have moved during the snapshot: try again")
            }
        }
        for (backup, _, gathered) in snapshots.backups.values
        where gathered == nil && !backup.hasBegun {
            backup.fail("the cluster began to spread its records: try again")
        }
        resumeBackups()
    }

    mutating func start(_ backup: LiveBackup) {
        afterAllWrites { shard, hasAll in
            if hasAll { return shard.takeSnapshot(for: backup) }
            backup.fail("this node cannot confirm that it has the writes of the other nodes")
        }
    }

    private mutating func takeSnapshot(for backup: LiveBackup) {
        backup.heldFiles = fileStore.holdAll(
            then: inbox.later { shard, lost in
                if lost > 0 {
                    shard.log.warn("backup lacks files that no living node has", ("files", lost))
                }
                backup.lostFiles = lost
                backup.start(at: shard.turn.nowMs)
            })
    }

    /// The worker may have read a block.
    mutating func resumeBackups() {
        for part in snapshots.servedParts { continuePart(part) }
        guard !snapshots.backups.isEmpty else { return }
        for number in snapshots.backups.keys { makeRunnable(transport.connection(number)) }
    }

    // MARK: On a replica

    mutating func serveBackupPart(_ flow: Flow, _ request: [UInt8]) {
        guard let label = PartLabel(encoded: request), let mapView = store.mapView,
            label.groups.isSubset(of: mapView.served), label.exceptions == mapView.map.exceptions,
            let snapshotter = store.durability.snapshotter, store.durability.isReady,
            clusterRefusal == nil
        else { return refuse(flow) }
        let waker = nodeState.wakers[number]
        guard let backup = LiveBackup(snapshotter, rules: [], filesOf: label.groups, waking: waker)
        else {
            send(
                Array("another backup is in progress".utf8), tag: PartMessage.failure.rawValue,
                on: flow)
            return close(flow)
        }
        let part = BackupPart(label, backup: backup)
        part.flow = flow
        snapshots.servedParts.append(part)
        // The first part may name files that are deleted before this one begins.
        let held = fileStore.holdAll { _ in }
        flow.handler = { shard, _, event in
            defer { withExtendedLifetime(held) {} }
            switch event {
            case .message(_, PartMessage.begin.rawValue): shard.start(backup)
            case .message:
                part.isWanted = true
                shard.continuePart(part)
            case .room: break
            case .ended: shard.drop(part)
            }
        }
    }

    mutating func continuePart(_ part: BackupPart) {
        guard part.isWanted, let flow = part.flow else { return }
        part.poll()
        switch part.take() {
        case .waiting: return
        case .failed(let reason):
            send(Array(reason.utf8), tag: PartMessage.failure.rawValue, on: flow)
        case .block(let bytes, let totalBytes, let isLast):
            var packer = Packer()
            packer.put(totalBytes)
            packer.put(bytes)
            send(packer.bytes, tag: (isLast ? PartMessage.lastBlock : .block).rawValue, on: flow)
            part.isWanted = false
            guard isLast else { return }
        }
        close(flow)
        drop(part)
    }

    private mutating func drop(_ part: BackupPart) {
        snapshots.servedParts.removeAll { $0 === part }
        part.backup?.heldFiles = nil
        part.backup?.end()
    }
}
