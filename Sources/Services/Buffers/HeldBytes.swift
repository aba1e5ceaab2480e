public import Pools

/// A tenant's reservation in `ClientMemory`, which is released with the last reference to this
/// object. Use it for memory that grows in steps and is freed all at once.
public final class HeldBytes {
    public private(set) var count = 0
    public let payer: Tenant
    /// Whether the last `grow` was refused for the tenant's share.
    public private(set) var isOverShare = false
    private let clientMemory: ClientMemory
    private let isKept: Bool
    private var referredBytes = 0

    /// For work that ends by itself, such as a command.
    public init(countedIn clientMemory: ClientMemory, for payer: Tenant) {
        self.clientMemory = clientMemory
        self.payer = payer
        isKept = false
    }

    /// For what a client keeps as long as it likes, such as a subscription. Its share is smaller.
    public init(countedIn clientMemory: ClientMemory, keptBy payer: Tenant) {
        self.clientMemory = clientMemory
        self.payer = payer
        isKept = payer != .backend
    }

    /// Reserves more bytes. False: client memory, or the tenant's share, is used up. With
    /// `isNeeded`, only the share counts. For `isIndivisible`, see `Pool.tryAcquire`.
    public func grow(by bytes: Int, isNeeded: Bool = false, isIndivisible: Bool = false) -> Bool {
        if isKept {
            isOverShare = !clientMemory.withPools {
                $0.keep(bytes, for: payer, isIndivisible: isIndivisible)
            }
            if isOverShare { return false }
        }
        if isNeeded {
            clientMemory.hold(bytes, for: payer)
        } else if !clientMemory.take(bytes, for: payer) {
            giveShare(bytes)
            return false
        }
        count += bytes
        return true
    }

    /// Charges the tenant for a buffer that it keeps alive outside a connection's output.
    public func refer(to buffer: SharedBytes) {
        referredBytes += buffer.count
        clientMemory.charge(buffer.count, to: payer)
    }

    /// A part of the memory is freed before the rest.
    public func shrink(by bytes: Int) {
        let freed = min(bytes, count)
        count -= freed
        clientMemory.give(freed, from: payer)
        giveShare(freed)
    }

    private func giveShare(_ bytes: Int) {
        if isKept { clientMemory.withPools { $0.giveKept(bytes, from: payer) } }
    }

    deinit {
        if count > 0 { shrink(by: count) }
        if referredBytes > 0 { clientMemory.refund(referredBytes, to: payer) }
    }
}
