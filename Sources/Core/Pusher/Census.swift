public import Keyspace

/// Who is in some channels. Nothing is stored about a subscription, so each shard of each node
/// counts its own, and the parts are added up.
public struct Census: Sendable {
    public struct Query: Sendable {
        private let prefix: [UInt8]
        /// Empty: all channels with the prefix.
        private let names: Set<ChannelName>
        private let users: Bool
        public let subscriptions: Bool

        init(prefix: [UInt8] = [], names: [ChannelName] = [], users: Bool, subscriptions: Bool) {
            self.prefix = prefix
            self.names = Set(names)
            self.users = users
            self.subscriptions = subscriptions
        }

        public func covers(_ channel: ChannelName) -> Bool {
            names.isEmpty ? channel.bytes.starts(with: prefix) : names.contains(channel)
        }

        /// The prefixes of the records of the members that it asks for.
        public var memberPrefixes: [[UInt8]] {
            guard users else { return [] }
            if names.isEmpty { return [ChannelKey.memberPrefix + "{".utf8 + prefix] }
            return names.filter { $0.kind == .presence }.map(ChannelKey.memberKeyPrefix(of:))
        }
    }

    /// Anonymous clients can occupy any number of channels, and one turn of a shard writes the
    /// reply.
    static let entriesMax = 50_000

    private(set) var subscriptions: [ChannelName: Int] = [:]
    /// Several nodes have a member's record, so they can't just be counted.
    private(set) var users: [ChannelName: Set<[UInt8]>] = [:]
    private var userCount = 0
    /// There are more than `entriesMax`, and some are missing.
    public private(set) var isTruncated = false

    public init(joining parts: [Census] = []) {
        for part in parts {
            isTruncated = isTruncated || part.isTruncated
            if isTruncated { break }
            for (channel, count) in part.subscriptions { addSubscriptions(count, to: channel) }
            for (channel, ids) in part.users {
                for id in ids { addMember(.member(channel, user: id)) }
            }
        }
    }

    public mutating func addSubscriptions(_ count: Int, to channel: ChannelName) {
        guard checkCapacity() else { return }
        subscriptions[channel, default: 0] += count
    }

    public mutating func addMember(_ key: ChannelKey?) {
        guard case .member(let channel, let id) = key, checkCapacity() else { return }
        if users[channel, default: []].insert(id).inserted { userCount += 1 }
    }

    private mutating func checkCapacity() -> Bool {
        if subscriptions.count + userCount > Self.entriesMax { isTruncated = true }
        return !isTruncated
    }
}

// MARK: Between nodes

extension Census.Query {
    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(prefix)
        packer.put(UInt32(names.count))
        for name in names { packer.put(name.bytes) }
        packer.put(users)
        packer.put(subscriptions)
        return packer.bytes
    }

    public init(from unpacker: inout Unpacker) {
        let prefix = unpacker.readBytes()
        let names = (0..<unpacker.readCount(bytesMin: 4)).compactMap { _ in
            ChannelName(unpacker.readBytes())
        }
        self.init(
            prefix: prefix, names: names, users: unpacker.readFlag(),
            subscriptions: unpacker.readFlag())
    }
}

extension Census {
    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(isTruncated)
        packer.put(UInt32(subscriptions.count))
        for (channel, count) in subscriptions {
            packer.put(channel.bytes)
            packer.put(UInt32(clamping: count))
        }
        packer.put(UInt32(userCount))
        for (channel, ids) in users {
            for id in ids { packer.put(ChannelKey.member(channel, user: id).bytes) }
        }
        return packer.bytes
    }

    public init?(packed: [UInt8]) {
        var unpacker = Unpacker(packed)
        isTruncated = unpacker.readFlag()
        for _ in 0..<unpacker.readCount(bytesMin: 8) {
            guard let channel = ChannelName(unpacker.readBytes()) else { return nil }
            addSubscriptions(Int(unpacker.read(UInt32.self)), to: channel)
        }
        for _ in 0..<unpacker.readCount(bytesMin: 4) { addMember(ChannelKey(unpacker.readBytes())) }
        guard unpacker.isValid else { return nil }
    }
}
