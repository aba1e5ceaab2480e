public import Buffers
public import Machine
import RedisCommands
import Safety
public import ShardRuntime
public import Storage

/// Redis' protocol: its sessions, transactions, scripts and channels.
public struct RedisFeature: ShardModule, @unchecked Sendable {
    private let shared = Immortal(SharedRedisState())
    private let log: Logger

    public init(log: Logger) {
        self.log = log
        if let refusal = ScriptMachine.timerRefusal {
            log.warn("only the admin may run scripts", ("why", "\(refusal)"))
        }
    }

    public func attach(to shard: inout Shard) {
        shard.installState(RESPState(shared, for: shard), as: .redis)
        shard.installState(Slab(countMax: Int(Int32.max)), as: .sessions)
        shard.commandServer = RESPConversation.self
        shard.extensions.acceptFlows(of: .redis, with: ProxiedSessions.acceptProxiedSession)
        shard.extensions.observe(.membersChanged, with: ServerCommands.publishTopology)
        RESPConversation.membershipDidChange(on: &shard)
    }

    public func didLoad(_ stored: StoredValues, memory: ClientMemory) {
        FunctionLibraries.activate(
            stored.libraries, in: shared.value.scripts, countedIn: memory, log: log)
    }
}
