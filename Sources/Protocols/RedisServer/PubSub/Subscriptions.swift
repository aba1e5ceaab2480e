import Buffers
import Keyspace
import Pools
import RedisCommands
import Safety
import Wire

/// The channels and patterns of one client. The shard's `Channels` has their names.
struct Subscriptions {
    struct Client {
        let connection: UInt32
        let tenant: Tenant
        let caller: Caller
    }

    /// The most channels and patterns that one connection may subscribe to.
    private static var countMax: Int { 16_384 }
    /// The most patterns per connection that are not of the form `prefix*`. Each may have to be
    /// matched against every published channel.
    private static var globPatternsMax: Int { 1024 }

    private var channels = Channels.SessionSubscriptions()
    private var patterns = Channels.SessionSubscriptions()
    private var sharded = Channels.SessionSubscriptions()
    /// The client memory of these three.
    private var held: HeldBytes?

    var count: Int { channels.count + patterns.count + sharded.count }
    /// Who pays for the subscriptions.
    var tenant: Tenant? { held?.tenant }

    func of(_ kind: Channels.Kind) -> Channels.SessionSubscriptions {
        switch kind {
        case .channel: channels
        case .pattern: patterns
        case .sharded: sharded
        }
    }

    /// Returns the error if the subscription is refused. One that exists already is not.
    mutating func add(
        _ name: RawSpan, kind: Channels.Kind, for client: Client, to all: inout Channels,
        _ memory: inout ReplyMemory
    ) -> StaticString? {
        var state = of(kind)
        guard let cost = all.subscriptionCost(for: state.subscriber, name: name, kind: kind) else {
            return nil
        }
        let isGlobPattern = kind == .pattern && !Channels.isPrefixPattern(name)
        guard count < Self.countMax, state.globPatternCount < Self.globPatternsMax || !isGlobPattern
        else { return "ERR Too many subscriptions" }
        let held = held ?? HeldBytes(countedIn: memory.client, keptBy: client.tenant)
        self.held = held
        guard memory.tryGrow(held, by: cost) else { return RedisError.outOfClientMemory }
        if isGlobPattern, client.caller.isOrdinaryUser,
            !all.reserveGlobPattern(name, for: client.caller.principal)
        {
            held.shrink(by: cost)
            return "ERR Too many patterns for one user: those of the form prefix* do not count"
        }
        if state.subscriber == .null { state.subscriber = all.addSubscriber(client.connection) }
        all.subscribe(state.subscriber, to: name, kind: kind)
        state.count += 1
        if isGlobPattern { state.globPatternCount += 1 }
        store(state, as: kind)
        return nil
    }

    mutating func remove(_ name: RawSpan, kind: Channels.Kind, from all: inout Channels) {
        var state = of(kind)
        let freed = all.unsubscribe(state.subscriber, from: name, kind: kind)
        guard freed > 0 else { return }
        held?.shrink(by: freed)
        state.count -= 1
        if kind == .pattern, !Channels.isPrefixPattern(name) { state.globPatternCount -= 1 }
        store(state, as: kind)
    }

    /// Nothing is delivered from now on, but thousands of subscriptions are removed over the
    /// following turns.
    mutating func removeAll(from all: inout Channels) {
        all.detachSubscriber(channels.subscriber)
        all.detachSubscriber(patterns.subscriber)
        all.detachSubscriber(sharded.subscriber)
        self = Subscriptions()
        all.purgeSomeDetachedSubscriptions()
    }

    private mutating func store(_ state: Channels.SessionSubscriptions, as kind: Channels.Kind) {
        switch kind {
        case .channel: channels = state
        case .pattern: patterns = state
        case .sharded: sharded = state
        }
    }
}

extension Channels {
    /// How many subscriptions of closed connections are removed in one turn: this takes half a
    /// millisecond.
    private static var purgedPerTurn: Int { 1024 }

    mutating func purgeSomeDetachedSubscriptions() {
        if hasDetached { purgeDetachedSubscriptions(limit: Self.purgedPerTurn) }
    }
}

extension RESPCommand {
    var subscribes: Bool { self == .subscribe || self == .psubscribe || self == .ssubscribe }

    var changesSubscriptions: Bool {
        subscribes || self == .unsubscribe || self == .punsubscribe || self == .sunsubscribe
    }

    var channelKind: Channels.Kind {
        switch self {
        case .psubscribe, .punsubscribe: .pattern
        case .ssubscribe, .sunsubscribe: .sharded
        default: .channel
        }
    }
}
