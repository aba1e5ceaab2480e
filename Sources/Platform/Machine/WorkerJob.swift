/// Work for a worker thread, with its arguments and results, in memory of its own.
///
/// Its first field must be the `Job`, so that a pointer to one is also a pointer to the other.
public protocol WorkerJob: ~Copyable {}

extension WorkerJob where Self: ~Copyable {
    public typealias Pointer = UnsafeMutablePointer<Self>

    public static func free(_ pointer: UnsafeMutablePointer<Self>) {
        unsafe pointer.deinitialize(count: 1)
        unsafe pointer.deallocate()
    }

    public static func asJob(_ pointer: UnsafeMutablePointer<Self>) -> UnsafeMutablePointer<Job> {
        unsafe UnsafeMutableRawPointer(pointer).assumingMemoryBound(to: Job.self)
    }

    public static func pointer(from job: UnsafeMutablePointer<Job>) -> UnsafeMutablePointer<Self> {
        unsafe UnsafeMutableRawPointer(job).assumingMemoryBound(to: Self.self)
    }
}
