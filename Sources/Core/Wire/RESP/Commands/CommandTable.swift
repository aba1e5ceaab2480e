public import Safety

/// The commands, a row each, in the order of docs/reference/commands.md.
public enum CommandTable {
    public static let rows: [CommandRow] =
        strings + bits + hyperLogLogs + keys + sorting + lists + moreLists + hashes + sets
        + sortedSets + streams + consumerGroups + places + channels + transactions + scripting
        + connection + server
        + watching

    /// The row of a command by its name, in whatever case.
    public static func row(named name: String) -> CommandRow? {
        RESPCommand(rawValue: name.lowercased()).map { row($0) }
    }

    public static func row(_ command: RESPCommand) -> CommandRow {
        guard let row = byCommand[command] else {
            fatalError("the command \(command.rawValue) has no row")
        }
        return row
    }

    private static let byCommand = Dictionary(
        uniqueKeysWithValues: rows.compactMap { row in row.command.map { ($0, row) } })
}

extension CommandRow {
    /// Every request copies its `CommandFacts`, so all traits share one word with the flags.
    fileprivate var packedFlags: CommandFlags {
        var all = flags
        if isCostly { all.insert(.costly) }
        if group == .hash { all.insert(.readsFields) }
        return all.union(
            CommandFlags(rawValue: acrossShards.rawValue << 29 | slices.rawValue << 27))
    }

    /// A command with keys is costly unless it is `fast`, or is named here. So the node limits the
    /// work of a new command even if its author forgets to.
    private var isCostly: Bool {
        switch command {
        case .set, .setex, .psetex, .mset, .msetnx, .del, .blpop, .brpop, .eval, .evalsha, .evalRO,
            .evalshaRO, .fcall, .fcallRO:
            false
        case .keys, .object, .pubsub, .renamenx, .move, .lpop, .rpop, .bitfieldRO, .pfadd, .xdel,
            .xack, .xclaim, .xautoclaim:
            true
        default:
            flags.contains(.walks) || !flags.contains(.fast) && keys != CommandKeys.none
        }
    }
}

/// The properties of a command that each request needs, as plain data.
public struct CommandFacts: BitwiseCopyable, Sendable {
    public let command: RESPCommand
    public let arity: Int16
    public let flags: CommandFlags
    public let firstKey: Int8
    public let lastKey: Int8
    public let keyStep: Int8
    /// The index of the key count argument. 0: there is none. See `CommandKeys` for negative ones.
    public let countAt: Int8
    /// The index of the command's row in the table.
    public let number: UInt16

    /// Whether `count` words, including the command name, satisfy the arity.
    @inlinable @inline(__always)
    public func takes(_ count: Int) -> Bool {
        arity >= 0 ? count == Int(arity) : count >= -Int(arity)
    }

    /// Whether the command has exactly one key at a fixed index, as most do.
    @inlinable @inline(__always)
    public var hasOneKey: Bool { firstKey != 0 && firstKey == lastKey && countAt == 0 }

    @inlinable
    public var acrossShards: AcrossShards { AcrossShards(rawValue: flags.rawValue >> 29) ?? .none }

    @inlinable
    public var slices: Slices { Slices(rawValue: flags.rawValue >> 27 & 3) ?? .none }

    /// Whether the command pauses between its steps if it is long.
    @inlinable
    public var isSliced: Bool { slices != .none }

    /// Whether the command may change its key several times when it runs in slices.
    @inlinable
    public var changesInSlices: Bool { slices == .members && flags.contains(.write) }

    @inlinable
    public var storesResult: Bool { flags.contains(.storesResult) }

    /// Whether the reply may hold values that are no longer in the store. It is never dropped.
    @inlinable @inline(__always)
    public var takesOut: Bool { flags.intersection([.write, .keepsValues]) == .write }

    /// Whether any argument is a key.
    @inlinable
    public var hasKeys: Bool { firstKey != 0 || countAt != 0 }

    /// The indices of a command's keys. A key count that is too large is clamped to the words sent.
    public func keys(_ words: RESPWords) -> KeyPlaces {
        guard countAt != 0 else {
            let last = lastKey < 0 ? words.count + Int(lastKey) : Int(lastKey)
            return KeyPlaces(
                place: firstKey == 0 ? 1 : Int(firstKey),
                last: firstKey == 0 ? 0 : min(last, words.count - 1), step: max(1, Int(keyStep)))
        }
        if countAt < 0 { return movableKeys(words) }
        let at = Int(countAt)
        let count = at < words.count ? RESPNumber.integer(words[at]) ?? 0 : 0
        let last = at + Int(max(0, min(count, Int64(words.count - 1 - at))))
        return KeyPlaces(before: Int(firstKey), place: at + 1, last: last, step: 1)
    }
}

extension CommandFacts {
    @inline(never)
    private func movableKeys(_ words: RESPWords) -> KeyPlaces {
        switch Int(countAt) {
        case CommandKeys.afterStreams.countAt:
            let keys = StreamReadPlaces(words).keys
            return KeyPlaces(place: keys.lowerBound, last: keys.upperBound - 1, step: 1)
        case CommandKeys.secondIfAny.countAt:
            return KeyPlaces(place: 2, last: min(2, words.count - 1), step: 1)
        default: return KeyPlaces(before: stored(words), place: 1, last: 1, step: 1)
        }
    }

    /// The index of the key in the last `STORE key` or `STOREDIST key`; 0 if there is none.
    private func stored(_ words: RESPWords) -> Int {
        var place = 2
        var found = 0
        while place + 1 < words.count {
            let option = words[place]
            if option.isOption("store") || option.isOption("storedist") {
                found = place + 1
                place += 2
            } else if option.isOption("by") || option.isOption("get") {
                place += 2
            } else {
                place += option.isOption("limit") ? 3 : 1
            }
        }
        return found
    }
}

extension RawSpan {
    /// Whether the word is this option, in upper or lower case. `option` must be in lower case.
    @inlinable
    public func isOption(_ option: StaticString) -> Bool { equalsIgnoringCase(option) }
}

/// The indices of a command's keys among its words, in order.
public struct KeyPlaces: Sequence, IteratorProtocol, BitwiseCopyable, Sendable {
    /// The index of a separate key that precedes the others; 0 if there is none.
    var before = 0
    var place: Int
    public let last: Int
    public let step: Int

    public var first: Int? {
        if before != 0 { return before }
        return place <= last ? place : nil
    }

    public mutating func next() -> Int? {
        if before != 0 {
            defer { before = 0 }
            return before
        }
        guard place <= last else { return nil }
        defer { place += step }
        return place
    }

    /// The key indices from `other` on.
    public func dropped(before other: Int) -> KeyPlaces {
        var rest = self
        if rest.before < other { rest.before = 0 }
        if rest.place < other { rest.place += (other - rest.place + step - 1) / step * step }
        return rest
    }
}

/// Finds a command by name in a few instructions. Names are folded to lower case, packed into two
/// words and kept in a small open-addressing table.
///
/// This struct is a handle. All shards read the same table, which never changes.
public struct CommandLookup: @unchecked Sendable, BitwiseCopyable {
    struct Entry {
        var low: UInt64 = 0
        var high: UInt64 = 0
        var facts: CommandFacts? = nil
    }

    private static let entriesCount = 512
    /// Names too long to be packed. Their entries follow the table.
    private static let longNames: [(name: StaticString, command: RESPCommand)] = [
        ("georadiusbymember", .georadiusbymember),
        ("georadiusbymember_ro", .georadiusbymemberRO),
    ]
    private let entries: ImmortalArray<Entry>

    public static func make() -> CommandLookup {
        let count = entriesCount + longNames.count
        let entries = ImmortalArray<Entry>(count: count) { _ in Entry() }
        for (number, row) in CommandTable.rows.enumerated() {
            guard let command = row.command else { continue }
            let facts = CommandFacts(
                command: command, arity: Int16(row.arity),
                flags: row.packedFlags,
                firstKey: Int8(row.keys.first), lastKey: Int8(row.keys.last),
                keyStep: Int8(row.keys.step), countAt: Int8(row.keys.countAt),
                number: UInt16(number))
            if let long = longNames.firstIndex(where: { $0.command == command }) {
                entries[entriesCount + long].facts = facts
                continue
            }
            let key = row.name.withBytes { pack($0) }
            guard let key else { fatalError("the command \(row.name) has too long a name") }
            var place = place(key.low, key.high)
            while entries[place].low != 0 { place = (place + 1) & (entriesCount - 1) }
            entries[place] = Entry(low: key.low, high: key.high, facts: facts)
        }
        return CommandLookup(entries)
    }

    private init(_ entries: ImmortalArray<Entry>) { self.entries = entries }

    @inline(__always)
    public func find(_ name: RawSpan) -> CommandFacts? {
        guard let key = CommandLookup.pack(name) else { return findLong(name) }
        var place = CommandLookup.place(key.low, key.high)
        while true {
            let entry = entries[place]
            if entry.low == key.low, entry.high == key.high {
                return entry.facts
            }
            if entry.low == 0 { return nil }
            place = (place + 1) & (CommandLookup.entriesCount - 1)
        }
    }

    @inline(never)
    private func findLong(_ name: RawSpan) -> CommandFacts? {
        guard
            let long = CommandLookup.longNames.firstIndex(where: { name.isOption($0.name) })
        else { return nil }
        return entries[CommandLookup.entriesCount + long].facts
    }

    @inline(__always)
    private static func place(_ low: UInt64, _ high: UInt64) -> Int {
        let mixed = (low ^ high &* 0x9E37_79B9_7F4A_7C15) &* 0xD6E8_FEB8_6659_FD93
        return Int(truncatingIfNeeded: mixed >> 40) & (entriesCount - 1)
    }

    /// Names have 1 to 16 letters. For fewer than 16, the last byte holds the length.
    @inline(__always)
    private static func pack(_ name: RawSpan) -> (low: UInt64, high: UInt64)? {
        guard name.count > 0, name.count <= 16 else { return nil }
        if name.count <= 8 { return packShort(name) }
        if name.count == 16, name[15] < 0x41 { return nil }
        var low: UInt64 = 0
        var high = name.count == 16 ? 0 : UInt64(name.count) << 56
        for place in 0..<name.count {
            let byte = name[place]
            let folded = UInt64(byte &- 0x41 < 26 ? byte | 0x20 : byte)
            if place < 8 {
                low |= folded << UInt64(place * 8)
            } else {
                high |= folded << UInt64((place - 8) * 8)
            }
        }
        return low == 0 ? nil : (low, high)
    }

    /// Fast path for names of up to one word, which is nearly all. It reads the name with two
    /// overlapping loads and lowercases it at once.
    @inline(__always)
    private static func packShort(_ name: RawSpan) -> (low: UInt64, high: UInt64)? {
        let count = name.count
        var word: UInt64
        if count >= 4 {
            word = UInt64(name.integer(at: 0, as: UInt32.self))
            let last = name.integer(at: count &- 4, as: UInt32.self)
            word |= UInt64(last) &<< UInt64((count &- 4) &* 8)
        } else {
            word = UInt64(name[0])
            let middle = name[count &>> 1]
            let last = name[count &- 1]
            word |= UInt64(middle) &<< UInt64((count &>> 1) &* 8)
            word |= UInt64(last) &<< UInt64((count &- 1) &* 8)
        }
        // After each addition, the top bit of a byte shows whether the byte reaches that bound.
        let ones: UInt64 = 0x0101_0101_0101_0101
        let low = word & (0x7F &* ones)
        let fromA = low &+ 0x3F &* ones
        let pastZ = low &+ 0x25 &* ones
        word |= ((fromA ^ pastZ) & ~word & (0x80 &* ones)) &>> 2
        return word == 0 ? nil : (word, UInt64(count) &<< 56)
    }
}
