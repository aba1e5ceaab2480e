public import Pools

final class ShardTask {
    fileprivate let run: (inout Shard) -> Void

    fileprivate init(_ run: @escaping (inout Shard) -> Void) { self.run = run }
}

extension Message {
    /// It is safe because only code marked `unsafe` can follow its reference.
    @safe struct Task: MessageHead {
        static var kind: Kind { .task }
        let kind = Self.kind
        var tenant: Tenant?
        var task: Unmanaged<ShardTask>
    }
}

/// Runs a closure on another shard. That allocates and does not wait for space in the mailbox, so
/// the caller must bound how many are in flight.
extension Shard {
    /// Runs `task` at once if `target` is this shard. With a `tenant` it may wait for that tenant's
    /// turn, and other tasks may overtake it.
    public mutating func run(
        onShard target: Int, for tenant: Tenant? = nil, _ task: @escaping (inout Shard) -> Void
    ) {
        guard target != shardIndex else { return task(&self) }
        let message = unsafe Message.Task(tenant: tenant, task: .passRetained(ShardTask(task)))
        postMessage(message, to: target)
    }

    /// Like `run`, but never before this call has returned.
    public mutating func runLater(
        onShard target: Int, for tenant: Tenant? = nil, _ task: @escaping (inout Shard) -> Void
    ) {
        guard target == shardIndex else { return run(onShard: target, for: tenant, task) }
        mail.postponed.add(task)
    }

    @inline(never)
    mutating func receiveTask(_ message: MessageView) {
        unsafe message.head(as: Message.Task.self).task.takeRetainedValue().run(&self)
    }
}
