public import Keyspace

// Encodes and decodes what `Replica` and `StrongGroup` send to other nodes, or save on disk.

extension Packer {
    public mutating func put(_ value: Mark) {
        put(value.epoch)
        put(value.position)
    }

    public mutating func put(_ value: Cursor) {
        put(value.mark)
        put(value.begun)
        put(value.sequence)
        put(value.claim)
    }
}

extension Unpacker {
    public mutating func readMark() -> Mark { Mark(read(UInt32.self), read(UInt64.self)) }

    public mutating func readCursor() -> Cursor {
        var cursor = Cursor()
        cursor.mark = readMark()
        cursor.begun = readMark()
        cursor.sequence = read(UInt64.self)
        cursor.claim = readStamp()
        return cursor
    }
}

extension Batch {
    /// The format version of messages between nodes. A node refuses messages of a newer version.
    public static let format: UInt8 = 1

    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(origin)
        packer.put(isEnd)
        packer.put(epoch)
        packer.put(start.after)
        packer.put(start.recovered)
        packer.put(previous)
        packer.put(claim)
        packer.put(complete)
        packer.put(stored)
        packer.put(storedSequence)
        packer.put(UInt32(following.count))
        for (origin, epoch) in following.sorted(by: { $0.key < $1.key }) {
            packer.put(origin)
            packer.put(epoch)
        }
        packer.put(entries)
        if let filter {
            packer.put(filter.tables)
            packer.put(filter.omittedCount)
            if filter.omits { packer.put(filter.omitted.rawValue) }
        }
        return packer.bytes
    }

    /// Decodes a batch. nil: the bytes are not a batch that this version understands.
    public init?(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        origin = from.read(Origin.self)
        isEnd = from.readFlag()
        epoch = from.read(UInt32.self)
        start = Start(after: from.readMark(), recovered: from.readMark())
        previous = from.read(UInt64.self)
        claim = from.readStamp()
        complete = from.readStamp()
        stored = from.readMark()
        storedSequence = from.read(UInt64.self)
        following = [:]
        for _ in 0..<from.readCount(bytesMin: 5) {
            let origin = from.read(Origin.self)
            following[origin] = from.read(UInt32.self)
        }
        entries = from.readEntries()
        if from.remainingBytes > 0 {
            var filter = Filter(tables: from.read(UInt64.self))
            filter.omittedCount = from.read(UInt32.self)
            if filter.omits { filter.omitted = GroupSet(rawValue: from.read(UInt128.self)) }
            self.filter = filter
        }
        guard from.isValid, from.remainingBytes == 0, origin > 0, previous < UInt64.max / 2 else {
            return nil
        }
    }
}

extension Entry {
    fileprivate enum Form: UInt8 { case whole, tombstone, splice }

    fileprivate var form: Form { isSplice ? .splice : isTombstone ? .tombstone : .whole }
}

extension Packer {
    public mutating func put(_ entries: [Entry]) {
        put(UInt32(entries.count))
        for entry in entries {
            put(entry.stamp)
            put(entry.form.rawValue)
            // A splice has its value before its key. That order must stay, because the streams of
            // NATS hold entries in this format.
            put(entry.isSplice ? entry.value : entry.key)
            put(entry.isSplice ? entry.key : entry.value)
        }
    }
}

extension Unpacker {
    public mutating func readEntries() -> [Entry] {
        let count = readCount(bytesMin: 17)
        var entries: [Entry] = []
        entries.reserveCapacity(count)
        for _ in 0..<count where isValid {
            let stamp = readStamp()
            let form = Entry.Form(rawValue: read(UInt8.self))
            var key = readBytes()
            var value = readBytes()
            if form == nil { fail() }
            if form == .splice { swap(&key, &value) }
            var entry = Entry(key: key, value: value, stamp: stamp, isTombstone: form == .tombstone)
            entry.isSplice = form == .splice
            entries.append(entry)
        }
        return entries
    }
}

extension CopyHead {
    public func pack(into packer: inout Packer) {
        packer.put(complete)
        packer.put(horizon)
        packer.put(UInt32(cursors.count))
        for (origin, cursor) in cursors.sorted(by: { $0.key < $1.key }) {
            packer.put(origin)
            packer.put(cursor)
        }
    }

    public init(from: inout Unpacker) {
        complete = from.readStamp()
        horizon = from.readStamp()
        cursors = [:]
        for _ in 0..<from.readCount(bytesMin: 41) {
            let origin = from.read(Origin.self)
            cursors[origin] = from.readCursor()
        }
    }
}

extension Proposal {
    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(id.origin)
        packer.put(id.epoch)
        packer.put(id.number)
        packer.put(entries)
        packer.put(predecessorHash)
        return packer.bytes
    }

    /// Decodes a proposal. nil: the bytes are not a proposal that this version understands.
    public init?(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        id = ID(
            origin: from.read(Origin.self), epoch: from.read(UInt32.self),
            number: from.read(UInt64.self))
        entries = from.readEntries()
        predecessorHash = from.read(UInt64.self)
        guard from.isValid, from.remainingBytes == 0 else { return nil }
    }
}
