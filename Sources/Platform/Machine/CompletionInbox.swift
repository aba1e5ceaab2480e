import Safety
import Synchronization

/// Workers return one shard's finished jobs here. It is a stack: any thread pushes a job, and the
/// shard takes all jobs, each with one atomic exchange.
///
/// The list is linked through the jobs, so it needs no memory and can't be full. It is safe from
/// the ABA problem, because the shard only ever takes the whole list.
public struct CompletionInbox: @unchecked Sendable {
    /// Wakes the shard, for example through its eventfd. It runs on a worker thread.
    public typealias Wake = @convention(c) (UInt) -> Void

    struct State: ~Copyable {
        let top = Atomic<UInt>(0)
        let wake: Wake
        let argument: UInt
    }

    private let state: Immortal<State>

    /// `wake` is called with `argument` when a job arrives in an empty inbox, so once per batch of
    /// jobs. The inbox lives until the process ends.
    public init(argument: UInt, wake: @escaping Wake) {
        state = Immortal(State(wake: wake, argument: argument))
    }

    public var isEmpty: Bool { state.value.top.load(ordering: .relaxed) == 0 }

    /// All jobs returned since the last call, oldest first, linked by `next`. Only the owning shard
    /// may call it.
    public func drain() -> UnsafeMutablePointer<Job>? {
        // The shard calls this every turn, so an empty inbox skips the exchange.
        if isEmpty { return nil }
        let top = state.value.top.exchange(0, ordering: .acquiring)
        var newest = unsafe UnsafeMutablePointer<Job>(bitPattern: top)
        var ordered: UnsafeMutablePointer<Job>?
        while let job = unsafe newest {
            unsafe newest = job.pointee.next
            unsafe job.pointee.next = ordered
            unsafe ordered = job
        }
        return unsafe ordered
    }

    /// Called by a worker. After the exchange, the job belongs to its owner again.
    func post(_ job: UnsafeMutablePointer<Job>) {
        var top = state.value.top.load(ordering: .relaxed)
        while true {
            unsafe job.pointee.next = UnsafeMutablePointer(bitPattern: top)
            let (exchanged, original) = state.value.top.weakCompareExchange(
                expected: top, desired: UInt(bitPattern: job), successOrdering: .releasing,
                failureOrdering: .relaxed)
            if exchanged { break }
            top = original
        }
        if top == 0 { state.value.wake(state.value.argument) }
    }
}
