import Storage

private final class ShardTask {
    let run: (inout Shard) -> Void

    init(_ run: @escaping (inout Shard) -> Void) { self.run = run }
}

@safe private struct TaskMessage {
    var kind = Message.Kind.task
    var task: Unmanaged<ShardTask>
}

/// Runs a closure on another shard. That allocates and does not wait for room in the mailbox, so
/// the caller must bound how many are in flight.
extension Shard {
    /// Runs `task` at once if `target` is this shard.
    mutating func run(on target: Int, _ task: @escaping (inout Shard) -> Void) {
        guard target != number else { return task(&self) }
        let message = unsafe TaskMessage(task: .passRetained(ShardTask(task)))
        unsafe withUnsafeBytes(of: message) { unsafe postCopy($0.bytes, to: target) }
    }

    /// Like `run`, but never before this call has returned.
    mutating func runLater(on target: Int, _ task: @escaping (inout Shard) -> Void) {
        if target == number { mail.postponed.append(task) } else { run(on: target, task) }
    }

    @inline(never)
    mutating func receiveTask(_ message: UnsafeRawBufferPointer) {
        unsafe message.load(as: TaskMessage.self).task.takeRetainedValue().run(&self)
    }
}
