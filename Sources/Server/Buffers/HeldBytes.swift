import Machine

/// A reservation in `ClientMemory` that is released with the last reference to this object. Use it
/// for memory that grows in steps and is freed all at once.
@safe public final class HeldBytes {
    public private(set) var count = 0
    private let clientMemory: ClientMemory
    /// The user or address whose share pays, if any.
    private let payer: UInt64?
    /// Whether the last `grow` was refused for that share.
    public private(set) var isOverShare = false

    public init(countedIn clientMemory: ClientMemory, for payer: UInt64? = nil) {
        self.clientMemory = clientMemory
        self.payer = payer
    }

    /// Reserves more bytes. False: client memory, or the payer's share, is used up.
    /// `mayTakeRest`: a payer that has nothing yet may exceed its share.
    public func grow(by bytes: Int, isNeeded: Bool = false, mayTakeRest: Bool = false) -> Bool {
        if let payer {
            let shares = unsafe clientMemory.shared.pointee.shares
            isOverShare = !shares.withLock { $0.take(bytes, for: payer, mayTakeRest: mayTakeRest) }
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
        guard let payer else { return }
        let shares = unsafe clientMemory.shared.pointee.shares
        shares.withLock { $0.give(bytes, from: payer) }
    }

    deinit { if count > 0 { shrink(by: count) } }
}
