import Safety

/// The `id` that a writer gives an entry. A log has at most one entry with each name.
///
/// It has its bytes in itself, so it travels between shards as plain data.
public struct EntryName: Equatable, Sendable, BitwiseCopyable {
    public static var bytesMax: Int { 128 }

    private var storage = InlineArray<128, UInt8>(repeating: 0)
    private let count: UInt8

    /// nil: the text is empty or too long.
    public init?(_ text: RawSpan) {
        guard (1...Self.bytesMax).contains(text.count) else { return nil }
        count = UInt8(text.count)
        for index in 0..<text.count { storage[index] = text[index] }
    }

    public var bytes: [UInt8] {
        let all = storage.span
        return unsafe Array(all.bytes.extracting(first: Int(count)))
    }

    public static func == (one: EntryName, other: EntryName) -> Bool { one.bytes == other.bytes }
}

/// What its reader has done with an entry. The numbers are a file format.
public enum EntryState: UInt8, CaseIterable, Sendable, BitwiseCopyable {
    case unread, read, archived

    public var name: StaticString {
        switch self {
        case .unread: "unread"
        case .read: "read"
        case .archived: "archived"
        }
    }

    public init?(named text: RawSpan) {
        for state in Self.allCases where text.equals(state.name) {
            self = state
            return
        }
        return nil
    }
}

/// The states that a reader wants to see.
public struct EntryStates: OptionSet, Sendable, BitwiseCopyable {
    public let rawValue: UInt8

    public static var all: EntryStates { EntryStates(rawValue: 7) }

    public init(rawValue: UInt8) { self.rawValue = rawValue }
    public init(only state: EntryState) { rawValue = 1 << state.rawValue }
}

/// A change of the states of some entries.
public enum EntryMark: Equatable, Sendable {
    case offsets([LogOffset], EntryState)
    /// The unread entries up to this offset become read.
    case readUpTo(LogOffset)

    public var state: EntryState {
        if case .offsets(_, let state) = self { state } else { .read }
    }
}

/// What a write does to the entries that a log has already. Only an inbox takes one.
///
/// It is indirect, so that a plain append passes only a word.
public indirect enum EntryChange: Sendable {
    case none
    /// Gives the write's one entry a name and a state, and removes the older one of that name. A
    /// quiet entry takes that one's state.
    case replace(EntryName?, isQuiet: Bool, state: EntryState = .unread)
    case remove(EntryName)
    case mark(EntryMark)

    public var isNone: Bool { if case .none = self { true } else { false } }
    var isMark: Bool { if case .mark = self { true } else { false } }
}

/// A change that a log's subscribers can't learn from its entries. So it travels with the edit of
/// the head, and is not stored.
///
/// Packed, it is one byte and its offsets. That byte is a state, 3 for `readUpTo`, or 4 for a removal.
public enum EntryNotice: Equatable, Sendable {
    case marked(EntryMark)
    case removed(LogOffset)

    /// The event of a longer mark would not fit a message between shards.
    static var offsetsMax: Int { 250 }
    static var packedBytesMax: Int { 1 + offsetsMax * LogOffset.packedBytes }

    public var packed: [UInt8] {
        let (kind, offsets): (UInt8, [LogOffset]) =
            switch self {
            case .marked(.offsets(let offsets, let state)): (state.rawValue, offsets)
            case .marked(.readUpTo(let offset)): (3, [offset])
            case .removed(let offset): (4, [offset])
            }
        var packer = Packer(capacity: 1 + offsets.count * LogOffset.packedBytes)
        packer.put(kind)
        for offset in offsets { offset.pack(into: &packer) }
        return packer.bytes
    }

    public init?(packed: RawSpan) {
        guard let kind = packed.first, packed.count % LogOffset.packedBytes == 1 else { return nil }
        var offsets: [LogOffset] = []
        for start in stride(from: 1, to: packed.count, by: LogOffset.packedBytes) {
            offsets.append(LogOffset(packedIn: packed, at: start))
        }
        if let state = EntryState(rawValue: kind) {
            self = .marked(.offsets(offsets, state))
        } else if offsets.count == 1, kind == 3 || kind == 4 {
            self = kind == 3 ? .marked(.readUpTo(offsets[0])) : .removed(offsets[0])
        } else {
            return nil
        }
    }
}

/// The numbers by which a device knows that it shows what an inbox holds.
public struct InboxSummary: Hashable, Sendable {
    public var unread = 0
    /// Retention has dropped the entries up to this offset.
    public var first = LogOffset.zero
    public var revision: UInt64 = 0

    /// The summary of a key without a log.
    public init() {}
}
