import Safety

/// The slots in a shard for the state of modules above the runtime.
public enum StateSlot: Int, CaseIterable, Sendable, BitwiseCopyable {
    case http, routes, live, subscribers, redis
}

/// Names the state that a module keeps in each shard, as in `shard[.redis]`. Only code that sees the
/// key can reach the state.
///
/// The shard owns the state, so the compiler checks exclusive access as it does for a property. An
/// access counts no reference, and costs one load.
public struct StateKey<State: ~Copyable> {
    @usableFromInline let slot: StateSlot

    /// No other key may have this slot.
    @unsafe @inlinable
    public init(_ slot: StateSlot) { self.slot = slot }
}

/// It is safe because a slot has one key, and so one type, and its memory is never freed.
@safe @usableFromInline package struct ModuleStates: ~Copyable {
    /// An address in the first page, which is never mapped. So a missing state stops the process.
    private static var missing: UnsafeMutableRawPointer { unsafe .init(bitPattern: 64)! }

    @usableFromInline var addresses = unsafe InlineArray<5, _>(repeating: Self.missing)

    fileprivate mutating func insert<State: ~Copyable>(_ state: consuming State, at slot: StateSlot)
    {
        invariant(
            unsafe addresses[slot.rawValue] == Self.missing, "two states have the slot \(slot)")
        unsafe addresses[slot.rawValue] = UnsafeMutableRawPointer(Immortal(state).address)
    }

    @inlinable
    package subscript<State: ~Copyable>(key: StateKey<State>) -> State {
        @_transparent unsafeAddress { unsafe UnsafePointer(address(of: key)) }
        @_transparent unsafeMutableAddress { unsafe address(of: key) }
    }

    @inlinable @inline(always)
    func address<State: ~Copyable>(of key: StateKey<State>) -> UnsafeMutablePointer<State> {
        unsafe addresses[key.slot.rawValue].assumingMemoryBound(to: State.self)
    }
}

extension Shard {
    /// Gives the shard a module's state, before anything uses it.
    package mutating func installState<State: ~Copyable>(
        _ state: consuming State, as key: StateKey<State>
    ) {
        states.insert(state, at: key.slot)
    }

    /// The state of a module.
    @inlinable
    public subscript<State: ~Copyable>(key: StateKey<State>) -> State {
        @_transparent unsafeAddress { unsafe UnsafePointer(stateAddress(of: key)) }
        @_transparent unsafeMutableAddress { unsafe stateAddress(of: key) }
    }

    /// Lets a part of the state be lent beside the shard. Nothing checks exclusive access then.
    @inlinable @inline(always)
    package func stateAddress<State: ~Copyable>(of key: StateKey<State>) -> UnsafeMutablePointer<
        State
    > {
        unsafe states.address(of: key)
    }
}
