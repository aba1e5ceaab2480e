public import Keyspace

/// Encodes and decodes the map, and the types that only a cluster with a map uses.
extension Placement {
    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(number)
        packer.put(UInt8(clamping: replicas))
        packer.put(UInt32(exceptions.count))
        for name in exceptions.sorted(by: { $0.lexicographicallyPrecedes($1) }) { packer.put(name) }
        packer.put(UInt32(weights.count))
        for (origin, weight) in weights.sorted(by: { $0.key < $1.key }) {
            packer.put(origin)
            packer.put(weight)
        }
        packer.put(UInt32(groups.count))
        for group in groups {
            packer.put(group.primary)
            packer.put(group.since)
            packer.put(group.wanted)
            packer.put(group.roles.sorted { $0.key < $1.key }.flatMap { [$0, $1.rawValue] })
        }
        return packer.bytes
    }

    /// Decodes a map. nil: the bytes are not a map that this version understands.
    public init?(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        self.init(number: from.read(UInt64.self), replicas: Int(from.read(UInt8.self)), groups: [])
        for _ in 0..<from.readCount(bytesMin: 4) { exceptions.insert(from.readBytes()) }
        for _ in 0..<from.readCount(bytesMin: 3) {
            let origin = from.read(Origin.self)
            weights[origin] = from.read(UInt16.self)
        }
        guard from.readCount(bytesMin: 17) == Slot.groups else { return nil }
        for _ in 0..<Slot.groups {
            var group = Group(primary: from.read(Origin.self), roles: [:])
            group.since = from.read(UInt64.self)
            group.wanted = from.readBytes()
            var roles = Unpacker(from.readBytes())
            while roles.remainingBytes > 0 {
                let origin = roles.read(Origin.self)
                guard let role = Role(rawValue: roles.read(UInt8.self)), roles.isValid else {
                    return nil
                }
                group.roles[origin] = role
            }
            groups.append(group)
        }
        guard from.isValid, from.remainingBytes == 0, number > 0 else { return nil }
    }
}

extension Inventory {
    public func pack(into packer: inout Packer) {
        packer.put(map.packed)
        packer.put(whole.rawValue)
        packer.put(kept.rawValue)
        packer.put(floor)
        packer.put(marks: firm)
    }

    public init?(from: inout Unpacker) {
        guard let map = Placement(packed: from.readBytes()) else { return nil }
        self.init(
            map: map, whole: from.readGroupSet(), kept: from.readGroupSet(),
            floor: from.readStamp(),
            firm: from.readMarkList())
    }
}

extension Report {
    public func pack(into packer: inout Packer) {
        packer.put(number)
        packer.put(whole.rawValue)
        for flag in [isNew, isSwept, isFull] { packer.put(flag) }
        packer.put(marks: marks)
        packer.put(files != nil)
        files?.pack(into: &packer)
    }

    public init(from: inout Unpacker) {
        self.init(number: from.read(UInt64.self), whole: from.readGroupSet())
        (isNew, isSwept, isFull) = (from.readFlag(), from.readFlag(), from.readFlag())
        marks = from.readMarkList()
        if from.readFlag() { files = FileCounts(from: &from) }
    }
}

extension FileCounts {
    fileprivate func pack(into packer: inout Packer) {
        packer.put(reachable != nil)
        if let reachable { packer.put(reachable.sorted()) }
        packer.put(whole.rawValue)
        for counts in [old, late] {
            packer.put(UInt32(counts.count))
            for (group, count) in counts.sorted(by: { $0.key < $1.key }) {
                packer.put(UInt8(group))
                packer.put(UInt32(clamping: count))
            }
        }
    }

    fileprivate init(from: inout Unpacker) {
        self.init(
            reachable: from.readFlag() ? Set(from.readBytes()) : nil, whole: from.readGroupSet(),
            old: from.readCountsByGroup(), late: from.readCountsByGroup())
    }
}

extension CopyRequest {
    public func pack(into packer: inout Packer) {
        packer.put(groups.rawValue)
        packer.put(isGain)
        packer.put(after)
        for number in [ticket, map, sequence] { packer.put(number) }
        packer.put(marks: marks)
    }

    public init(from: inout Unpacker) {
        self.init(
            groups: from.readGroupSet(), isGain: from.readFlag(), after: from.readStamp(),
            ticket: from.read(UInt64.self), map: from.read(UInt64.self),
            sequence: from.read(UInt64.self), marks: from.readMarkList())
    }
}

extension CopyHead.Part {
    public func pack(into packer: inout Packer) {
        packer.put(map.packed)
        packer.put(source)
        packer.put(requested.rawValue)
        packer.put(isGain)
        packer.put(after)
        packer.put(ticket)
        packer.put(whole.rawValue)
        packer.put(marks: firm)
    }

    /// A failure also makes `from` invalid. Otherwise the caller would see a header without a
    /// `part`, and mistake the copy for one of all records.
    public init?(from: inout Unpacker) {
        guard let map = Placement(packed: from.readBytes()) else {
            from.fail()
            return nil
        }
        self.init(
            source: from.read(Origin.self), map: map, requested: from.readGroupSet(),
            isGain: from.readFlag(), after: from.readStamp(), ticket: from.read(UInt64.self),
            whole: from.readGroupSet(), firm: from.readMarkList())
    }
}

extension Packer {
    fileprivate mutating func put(marks: [Origin: Mark]) {
        put(UInt32(marks.count))
        for (origin, mark) in marks.sorted(by: { $0.key < $1.key }) {
            put(origin)
            put(mark)
        }
    }
}

extension Unpacker {
    fileprivate mutating func readGroupSet() -> GroupSet { GroupSet(rawValue: read(UInt128.self)) }

    fileprivate mutating func readCountsByGroup() -> [Int: Int] {
        var counts: [Int: Int] = [:]
        for _ in 0..<readCount(bytesMin: 5) {
            let group = Int(read(UInt8.self))
            counts[group] = Int(read(UInt32.self))
        }
        return counts
    }

    fileprivate mutating func readMarkList() -> [Origin: Mark] {
        var marks: [Origin: Mark] = [:]
        for _ in 0..<readCount(bytesMin: 13) {
            let origin = read(Origin.self)
            marks[origin] = readMark()
        }
        return marks
    }
}
