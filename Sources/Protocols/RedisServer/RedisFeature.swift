package import Buffers
package import Machine
import RedisCommands
import Safety
package import ShardRuntime
package import Storage

/// Redis' protocol: its sessions, transactions, scripts and channels.
package struct RedisFeature: ShardModule, @unchecked Sendable {
    private let shared = Immortal(SharedRedisState())
    private let log: Logger

    package init(log: Logger) {
        self.log = log
        if let refusal = ScriptMachine.timerRefusal {
            log.warn("only the admin may run scripts", ("why", "\(refusal)"))
        }
    }

    package func attach(to shard: inout Shard) {
        shard.installState(RESPState(shared, for: shard), as: .redis)
        shard.commandServer = RESPConversation.self
        shard.extensions.acceptFlows(of: .redis, with: ProxiedSessions.acceptProxiedSession)
        shard.extensions.observe(.membersChanged, with: ClusterCommand.publishTopology)
        RESPConversation.handle(.membershipChanged, on: &shard)
    }

    package func didLoad(_ stored: StoredValues, memory: ClientMemory) {
        FunctionLibraries.activate(
            stored.libraries, in: shared.value.scripts, countedIn: memory, log: log)
    }
}
