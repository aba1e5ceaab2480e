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
            return names.filter { $0.kind == .presence }.map(ChannelKey.members(of:))
        }
    }

    /// Strangers can occupy any number of channels, and one turn of a shard writes the reply.
    static let entriesMax = 50_000

    private(set) var subscriptions: [ChannelName: Int] = [:]
    /// Several nodes have a member's record, so they can't just be counted.
    private(set) var users: [ChannelName: Set<[UInt8]>] = [:]
    private var userCount = 0
    /// There are more than `entriesMax`, and some are missing.
    public private(set) var isCut = false

    public init(joining parts: [Census] = []) {
        for part in parts {
            isCut = isCut || part.isCut
            if isCut { break }
            for (channel, count) in part.subscriptions { add(count, to: channel) }
            for (channel, ids) in part.users {
                for id in ids { add(.member(channel, user: id)) }
            }
        }
    }

    public mutating func add(_ count: Int, to channel: ChannelName) {
        guard hasRoom() else { return }
        subscriptions[channel, default: 0] += count
    }

    public mutating func add(_ key: ChannelKey?) {
        guard case .member(let channel, let id) = key, hasRoom() else { return }
        if users[channel, default: []].insert(id).inserted { userCount += 1 }
    }

    private mutating func hasRoom() -> Bool {
        if subscriptions.count + userCount > Self.entriesMax { isCut = true }
        return !isCut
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

    public init(from read: inout Unpacker) {
        let prefix = read.readBytes()
        let names = (0..<read.readCount(bytesMin: 4)).compactMap { _ in
            ChannelName(read.readBytes())
        }
        self.init(
            prefix: prefix, names: names, users: read.readFlag(), subscriptions: read.readFlag())
    }
}

extension Census {
    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(isCut)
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
        var read = Unpacker(packed)
        isCut = read.readFlag()
        for _ in 0..<read.readCount(bytesMin: 8) {
            guard let channel = ChannelName(read.readBytes()) else { return nil }
            add(Int(read.read(UInt32.self)), to: channel)
        }
        for _ in 0..<read.readCount(bytesMin: 4) { add(ChannelKey(read.readBytes())) }
        guard read.isValid else { return nil }
    }
}
