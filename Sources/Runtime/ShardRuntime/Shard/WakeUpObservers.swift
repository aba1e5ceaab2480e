import Safety

/// The steps that run whenever another thread has woken the shard. `Context` is the shard, except
/// in tests.
struct WakeUpObservers<Context: ~Copyable> {
    private var observers: [Callback<(inout Context) -> Bool>] = []

    var isEmpty: Bool { observers.isEmpty }

    /// The observer stays for as long as it returns true.
    mutating func add(_ observer: @escaping (inout Context) -> Bool) {
        observers.append(Callback(observer))
    }

    /// An observer may add others, so those that run are moved out of the context first.
    mutating func takeAll() -> Self { exchange(&self, with: Self()) }

    /// Runs each observer, and returns those that stay.
    func notify(_ context: inout Context) -> Self {
        var staying = Self()
        for observer in observers where observer.invoke(&context) {
            staying.observers.append(observer)
        }
        return staying
    }

    mutating func putBack(_ staying: Self) {
        observers.insert(contentsOf: staying.observers, at: 0)
    }
}
