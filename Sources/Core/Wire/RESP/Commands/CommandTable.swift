public import Safety

/// The commands, a row each, in the order of docs/reference/commands.md.
public enum CommandTable {
    public static let rows: [CommandRow] =
        strings + bits + hyperLogLogs + keys + sorting + lists + moreLists + hashes + sets
        + sortedSets + streams + consumerGroups + geo + channels + transactions + scripting
        + connection + server
        + monitoring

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
    /// Every request copies its `CommandMetadata`, so all traits share one word with the flags.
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
            flags.contains(.scansValue) || !flags.contains(.fast) && keys != CommandKeys.none
        }
    }
}

/// The properties of a command that each request needs, as plain data.
public struct CommandMetadata: BitwiseCopyable, Sendable {
    public let command: RESPCommand
    public let arity: Int16
    public let flags: CommandFlags
    public let firstKey: Int8
    public let lastKey: Int8
    public let keyStep: Int8
    /// The index of the key count argument. 0: there is none. See `CommandKeys` for negative ones.
    public let countAt: Int8
    /// The index of the command's row in the table.
    public let rowIndex: UInt16

    /// Whether `count` arguments, including the command name, satisfy the arity.
    @inlinable @inline(__always)
    public func acceptsArgumentCount(_ count: Int) -> Bool {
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
    public var returnsRemovedValues: Bool { flags.intersection([.write, .keepsValues]) == .write }

    /// Whether any argument is a key.
    @inlinable
    public var hasKeys: Bool { firstKey != 0 || countAt != 0 }

    /// The indices of a command's keys. A key count that is too large is clamped to the arguments
    /// sent.
    public func keyIndices(in arguments: RESPArguments) -> KeyIndices {
        guard countAt != 0 else {
            let last = lastKey < 0 ? arguments.count + Int(lastKey) : Int(lastKey)
            return KeyIndices(
                index: firstKey == 0 ? 1 : Int(firstKey),
                last: firstKey == 0 ? 0 : min(last, arguments.count - 1), step: max(1, Int(keyStep))
            )
        }
        if countAt < 0 { return movableKeyIndices(in: arguments) }
        let at = Int(countAt)
        let count = at < arguments.count ? RESPNumber.parseInteger(arguments[at]) ?? 0 : 0
        let last = at + Int(max(0, min(count, Int64(arguments.count - 1 - at))))
        return KeyIndices(leadingKey: Int(firstKey), index: at + 1, last: last, step: 1)
    }
}

extension CommandMetadata {
    @inline(never)
    private func movableKeyIndices(in arguments: RESPArguments) -> KeyIndices {
        switch Int(countAt) {
        case CommandKeys.afterStreams.countAt:
            let keys = StreamReadIndices(arguments).keys
            return KeyIndices(index: keys.lowerBound, last: keys.upperBound - 1, step: 1)
        case CommandKeys.secondIfAny.countAt:
            return KeyIndices(index: 2, last: min(2, arguments.count - 1), step: 1)
        default:
            return KeyIndices(leadingKey: storeKeyIndex(in: arguments), index: 1, last: 1, step: 1)
        }
    }

    /// The index of the key in the last `STORE key` or `STOREDIST key`; 0 if there is none.
    private func storeKeyIndex(in arguments: RESPArguments) -> Int {
        // The arguments before the options may look like options too.
        var index = abs(Int(arity))
        var found = 0
        while index + 1 < arguments.count {
            let option = arguments[index]
            if option.equalsOption("store") || option.equalsOption("storedist") {
                found = index + 1
                index += 2
            } else if option.equalsOption("by") || option.equalsOption("get") {
                index += 2
            } else {
                index += option.equalsOption("limit") ? 3 : 1
            }
        }
        return found
    }
}

extension RawSpan {
    /// Whether the argument is this option, in upper or lower case. `option` must be in lower case.
    @inlinable
    public func equalsOption(_ option: StaticString) -> Bool { equalsIgnoringCase(option) }

    /// The argument as the name of a command, a section or the like. It is cut at a length that no
    /// such name has, because converting megabytes would take seconds.
    public var lowercasedName: String { String(decoding: extracting(first: 32)).lowercased() }
}

/// The indices of a command's keys among its arguments, in order.
public struct KeyIndices: Sequence, IteratorProtocol, BitwiseCopyable, Sendable {
    /// The index of a separate key that precedes the others; 0 if there is none.
    var leadingKey = 0
    var index: Int
    public let last: Int
    public let step: Int

    public var first: Int? {
        if leadingKey != 0 { return leadingKey }
        return index <= last ? index : nil
    }

    public mutating func next() -> Int? {
        if leadingKey != 0 {
            defer { leadingKey = 0 }
            return leadingKey
        }
        guard index <= last else { return nil }
        defer { index += step }
        return index
    }

    /// The key indices from `other` on.
    public func dropping(before other: Int) -> KeyIndices {
        var rest = self
        if rest.leadingKey < other { rest.leadingKey = 0 }
        if rest.index < other { rest.index += (other - rest.index + step - 1) / step * step }
        return rest
    }
}

/// Finds a command by name in a few instructions. Names are folded to lower case, packed into two
/// 64-bit integers and kept in a small open-addressing table.
///
/// This struct is a handle. All shards read the same table, which never changes.
public struct CommandLookup: @unchecked Sendable, BitwiseCopyable {
    struct Entry {
        var low: UInt64 = 0
        var high: UInt64 = 0
        var metadata: CommandMetadata? = nil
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
        for (rowIndex, row) in CommandTable.rows.enumerated() {
            guard let command = row.command else { continue }
            let metadata = CommandMetadata(
                command: command, arity: Int16(row.arity),
                flags: row.packedFlags,
                firstKey: Int8(row.keys.first), lastKey: Int8(row.keys.last),
                keyStep: Int8(row.keys.step), countAt: Int8(row.keys.countAt),
                rowIndex: UInt16(rowIndex))
            if let long = longNames.firstIndex(where: { $0.command == command }) {
                entries[entriesCount + long].metadata = metadata
                continue
            }
            let key = row.name.withBytes { packName($0) }
            guard let key else { fatalError("the command \(row.name) has too long a name") }
            var slot = homeSlot(low: key.low, high: key.high)
            while entries[slot].low != 0 { slot = (slot + 1) & (entriesCount - 1) }
            entries[slot] = Entry(low: key.low, high: key.high, metadata: metadata)
        }
        return CommandLookup(entries)
    }

    private init(_ entries: ImmortalArray<Entry>) { self.entries = entries }

    @inline(__always)
    public func find(_ name: RawSpan) -> CommandMetadata? {
        guard let key = CommandLookup.packName(name) else { return findLongName(name) }
        var slot = CommandLookup.homeSlot(low: key.low, high: key.high)
        while true {
            let entry = entries[slot]
            if entry.low == key.low, entry.high == key.high {
                return entry.metadata
            }
            if entry.low == 0 { return nil }
            slot = (slot + 1) & (CommandLookup.entriesCount - 1)
        }
    }

    @inline(never)
    private func findLongName(_ name: RawSpan) -> CommandMetadata? {
        guard
            let long = CommandLookup.longNames.firstIndex(where: { name.equalsOption($0.name) })
        else { return nil }
        return entries[CommandLookup.entriesCount + long].metadata
    }

    @inline(__always)
    private static func homeSlot(low: UInt64, high: UInt64) -> Int {
        let mixed = (low ^ high &* 0x9E37_79B9_7F4A_7C15) &* 0xD6E8_FEB8_6659_FD93
        return Int(truncatingIfNeeded: mixed >> 40) & (entriesCount - 1)
    }

    /// Names have 1 to 16 letters. For fewer than 16, the last byte holds the length.
    @inline(__always)
    private static func packName(_ name: RawSpan) -> (low: UInt64, high: UInt64)? {
        guard name.count > 0, name.count <= 16 else { return nil }
        if name.count <= 8 { return packShortName(name) }
        if name.count == 16, name[15] < 0x41 { return nil }
        var low: UInt64 = 0
        var high = name.count == 16 ? 0 : UInt64(name.count) << 56
        for index in 0..<name.count {
            let byte = name[index]
            let folded = UInt64(byte &- 0x41 < 26 ? byte | 0x20 : byte)
            if index < 8 {
                low |= folded << UInt64(index * 8)
            } else {
                high |= folded << UInt64((index - 8) * 8)
            }
        }
        return low == 0 ? nil : (low, high)
    }

    /// Fast path for names of up to eight bytes, which is nearly all. It reads the name with two
    /// overlapping loads and lowercases it at once.
    @inline(__always)
    private static func packShortName(_ name: RawSpan) -> (low: UInt64, high: UInt64)? {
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
