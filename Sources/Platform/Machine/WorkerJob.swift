/// Work for a worker thread, with its arguments and results, in memory of its own.
///
/// Its first field must be the `Job`, so that a pointer to one is also a pointer to the other.
public protocol WorkerJob: ~Copyable {}

extension WorkerJob where Self: ~Copyable {
    public typealias Place = UnsafeMutablePointer<Self>

    public static func free(_ place: UnsafeMutablePointer<Self>) {
        unsafe place.deinitialize(count: 1)
        unsafe place.deallocate()
    }

    public static func asJob(_ place: UnsafeMutablePointer<Self>) -> UnsafeMutablePointer<Job> {
        unsafe UnsafeMutableRawPointer(place).assumingMemoryBound(to: Job.self)
    }

    public static func of(_ job: UnsafeMutablePointer<Job>) -> UnsafeMutablePointer<Self> {
        unsafe UnsafeMutableRawPointer(job).assumingMemoryBound(to: Self.self)
    }
}
