import Keyspace

/// A complete snapshot, opened for reading. Blocks are independent, so any number of threads may
/// read them.
public struct SnapshotSource: Hashable, Sendable {
    public let header: SnapshotHeader
    public let footer: SnapshotFooter
    /// The file's size.
    public let bytes: Int

    /// Reads the header and the footer. An unfinished snapshot has no footer.
    static func open(_ disk: any Disk) throws(JournalFailure) -> SnapshotSource {
        let file = try wrappingDiskFailure { () throws(DiskFailure) in
            try disk.open(FileNames.snapshot, forWriting: false)
        }
        defer { disk.close(file) }
        let size = try wrappingDiskFailure { () throws(DiskFailure) in try disk.size(file) }
        let header = try readHeader(disk, file)
        let tailAt = max(0, size - SnapshotFormat.tailBytes)
        let tail = try wrappingDiskFailure { () throws(DiskFailure) in
            try disk.bytes(file, at: tailAt, count: SnapshotFormat.tailBytes)
        }
        let damage = Damage(FileNames.snapshot, at: tailAt, "its end is corrupt")
        var parser = ByteParser(tail)
        guard let footerOffset = parser.read(UInt64.self), let blocks = parser.read(UInt32.self),
            footerOffset >= header.bytes.count, footerOffset < size,
            blocks <= SnapshotFormat.blocksMax
        else { throw .damage(damage) }
        let offset = Int(footerOffset)
        guard
            size - offset == Int(blocks) * SnapshotFormat.entryBytes + header.starts.count * 8
                + 16 + SnapshotFormat.tailBytes
        else { throw .damage(damage) }
        let bytes = try wrappingDiskFailure { () throws(DiskFailure) in
            try disk.bytes(file, at: offset, count: size - offset)
        }
        guard
            let footer = SnapshotFooter.decode(
                bytes, at: offset, blocks: Int(blocks), header: header)
        else {
            throw .damage(Damage(FileNames.snapshot, at: offset, "its footer is corrupt"))
        }
        return SnapshotSource(header: header, footer: footer, bytes: size)
    }

    static func readHeader(
        _ disk: any Disk, _ file: DiskFile
    ) throws(JournalFailure) -> SnapshotHeader {
        let opening = try wrappingDiskFailure { () throws(DiskFailure) in
            try disk.bytes(file, at: 0, count: SnapshotFormat.headerBytesMax + 4)
        }
        return try wrappingDamage { () throws(Damage) in try SnapshotHeader.decode(opening) }
    }

    /// Hands the records of one shard of `count` to `body`, tombstones too.
    ///
    /// If the shard count is unchanged, a block belongs to one shard. Otherwise each shard's thread
    /// unpacks every block that may have something for it, and skips other shards' records. Slots
    /// may be omitted unless `withSlots` is set.
    public func readRecords(
        _ disk: any Disk, for shard: Int, of count: Int, withSlots: Bool = true,
        _ body: (borrowing JournalRecord) -> Void
    ) throws(JournalFailure) {
        let file = try wrappingDiskFailure { () throws(DiskFailure) in
            try disk.open(FileNames.snapshot, forWriting: false)
        }
        defer { disk.close(file) }
        var reader = SnapshotBlockReader()
        let before = header.epoch.shards
        let sources = (0..<before).map {
            Resharding.shardsOverlap(old: $0, of: before, new: shard, of: count)
        }
        let key = header.key
        for block in footer.blocks where sources[Int(block.shard)] {
            try loadBlock(on: disk, file: file, block: block, into: &reader)
            let isSound = reader.readRecords(
                block, key: key, withSlots: withSlots || before != count
            ) {
                record in
                if before != count,
                    Slot.shard(ofGroup: Slot.group(of: record.slot), shards: count) != shard
                {
                    return
                }
                body(record)
            }
            guard isSound else { throw .damage(Self.corruptBlockDamage(block)) }
            reader.shrinkBuffers()
        }
    }

    /// Loads a block's bytes into the reader.
    func loadBlock(
        on disk: any Disk, file: DiskFile, block: SnapshotFooter.Block,
        into reader: inout SnapshotBlockReader
    ) throws(JournalFailure) {
        let buffer = unsafe reader.inputBuffer(bytes: Int(block.bytes))
        let count = try wrappingDiskFailure { () throws(DiskFailure) in
            unsafe try disk.read(file, at: Int(block.offset), into: buffer)
        }
        guard count == Int(block.bytes) else { throw .damage(Self.corruptBlockDamage(block)) }
    }

    static func corruptBlockDamage(_ block: SnapshotFooter.Block) -> Damage {
        Damage(
            FileNames.snapshot, at: Int(block.offset),
            "a block of \(block.records) records is corrupt")
    }
}

/// Which shards have slots in common across two different shard counts.
enum Resharding {
    static func shardsOverlap(old: Int, of before: Int, new: Int, of count: Int) -> Bool {
        (0..<Slot.groups).contains {
            Slot.shard(ofGroup: $0, shards: before) == old
                && Slot.shard(ofGroup: $0, shards: count) == new
        }
    }
}
