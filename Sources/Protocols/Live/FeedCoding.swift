import Cluster
import HTTPAPI
import Keyspace
import ShardRuntime

/// The tags of a feed's messages; formats.md has their fields.
enum FeedTag: UInt8 {
    case want, subscribe, unsubscribe, request
    case dropped, event, page, postponed
}

extension Flow {
    func send(_ tag: FeedTag, _ payload: Packer, on shard: inout Shard) {
        shard.sendFlowMessage(payload.bytes, tag: tag.rawValue, on: self)
    }
}

/// The parts of a feed's messages.
extension Packer {
    init(_ first: some FixedWidthInteger) {
        self.init()
        put(first)
    }

    mutating func put(offset: LogOffset) {
        put(offset.stamp)
        put(offset.ordinal)
    }

    mutating func put(listPosition: ListPosition?) {
        put(listPosition != nil)
        guard let listPosition else { return }
        put(listPosition.left.rawValue)
        put(listPosition.current.rawValue)
    }

    mutating func put(logRequest: Message.CatchUpRequest.LogRequest?) {
        put(logRequest != nil)
        guard let logRequest else { return }
        let (kind, count): (UInt8, Int) =
            switch logRequest.from {
            case .start: (0, 0)
            case .end: (1, 0)
            case .last(let count): (2, count)
            case .after: (3, 0)
            }
        put(kind)
        put(UInt16(clamping: count))
        put(offset: logRequest.from.offset ?? .zero)
        put(logRequest.dialect.rawValue)
        put(logRequest.isExpected)
        put(logRequest.announces)
        put(logRequest.wantsStates)
        put(UInt16(clamping: logRequest.idBytes))
        put(logRequest.cursor)
    }
}

extension Unpacker {
    mutating func readOffset() -> LogOffset {
        LogOffset(stamp: readStamp(), ordinal: read(UInt32.self))
    }

    mutating func readListPosition() -> ListPosition? {
        guard readFlag() else { return nil }
        return ListPosition(
            left: GroupSet(rawValue: read(UInt128.self)),
            current: GroupSet(rawValue: read(UInt128.self)))
    }

    mutating func readLogRequest() -> Message.CatchUpRequest.LogRequest? {
        guard readFlag() else { return nil }
        let kind = read(UInt8.self)
        let count = read(UInt16.self)
        let offset = readOffset()
        let from: LogStart =
            switch kind {
            case 0: .start
            case 1: .end
            case 2: .last(Int(count))
            default: .after(offset)
            }
        return Message.CatchUpRequest.LogRequest(
            from: from, dialect: LogDialect(rawValue: read(UInt8.self)) ?? .events,
            isExpected: readFlag(), announces: readFlag(), wantsStates: readFlag(),
            idBytes: Int(read(UInt16.self)),
            cursor: read(UInt64.self))
    }
}
