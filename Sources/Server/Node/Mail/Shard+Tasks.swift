import Storage

private final class ShardTask {
    let run: (inout Shard) -> Void

    init(_ run: @escaping (inout Shard) -> Void) { self.run = run }
}

/// It is safe because only code marked `unsafe` can follow its reference.
@safe private struct TaskMessage: MessageHead {
    static var kind: Message.Kind { .task }
    let kind = Self.kind
    var task: Unmanaged<ShardTask>
}

/// Runs a closure on another shard. That allocates and does not wait for room in the mailbox, so
/// the caller must bound how many are in flight.
extension Shard {
    /// Runs `task` at once if `target` is this shard.
    mutating func run(on target: Int, _ task: @escaping (inout Shard) -> Void) {
        guard target != number else { return task(&self) }
        let message = unsafe TaskMessage(task: .passRetained(ShardTask(task)))
        postMessage(message, to: target)
    }

    /// Like `run`, but never before this call has returned.
    mutating func runLater(on target: Int, _ task: @escaping (inout Shard) -> Void) {
        if target == number { mail.postponed.append(task) } else { run(on: target, task) }
    }

    @inline(never)
    mutating func receiveTask(_ message: MessageView) {
        unsafe message.head(as: TaskMessage.self).task.takeRetainedValue().run(&self)
    }
}
