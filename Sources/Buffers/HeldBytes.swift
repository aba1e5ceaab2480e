import Machine

/// A reservation in `ClientMemory` that is released with the last reference to this object. Use it
/// for memory that grows in steps and is freed all at once.
@safe public final class HeldBytes {
    public private(set) var count = 0
    private let clientMemory: ClientMemory
    /// For an open transaction: the holder whose share pays.
    private let holder: UInt64?
    /// Whether the last `grow` was refused for that share.
    public private(set) var isOverShare = false

    public init(countedIn clientMemory: ClientMemory, for holder: UInt64? = nil) {
        self.clientMemory = clientMemory
        self.holder = holder
    }

    /// Reserves more bytes. False: client memory, or the holder's share, is used up.
    public func grow(by bytes: Int, isNeeded: Bool = false) -> Bool {
        if let holder {
            let shares = unsafe clientMemory.shared.pointee.transactionShares
            isOverShare = !shares.withLock { $0.take(bytes, for: holder) }
            if isOverShare { return false }
        }
        if !clientMemory.reserve(bytes) {
            guard isNeeded else {
                giveShare(bytes)
                return false
            }
            clientMemory.hold(bytes)
        }
        count += bytes
        return true
    }

    /// A part of the memory is freed before the rest.
    public func shrink(by bytes: Int) {
        let freed = min(bytes, count)
        count -= freed
        clientMemory.release(freed)
        giveShare(freed)
    }

    private func giveShare(_ bytes: Int) {
        guard let holder else { return }
        let shares = unsafe clientMemory.shared.pointee.transactionShares
        shares.withLock { $0.give(bytes, from: holder) }
    }

    deinit { if count > 0 { shrink(by: count) } }
}
