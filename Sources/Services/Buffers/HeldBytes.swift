public import Pools

/// A tenant's reservation in `ClientMemory`, which is released with the last reference to this
/// object. Use it for memory that grows in steps and is freed all at once.
public final class HeldBytes {
    public private(set) var count = 0
    public let tenant: Tenant
    /// Whether the last `tryGrow` was refused for the tenant's share.
    public private(set) var isOverShare = false
    private let clientMemory: ClientMemory
    private let isKept: Bool
    private var referredBytes = 0

    /// For work that ends by itself, such as a command.
    public init(countedIn clientMemory: ClientMemory, for tenant: Tenant) {
        self.clientMemory = clientMemory
        self.tenant = tenant
        isKept = false
    }

    /// For what a client keeps as long as it likes, such as a subscription. Its share is smaller.
    public init(countedIn clientMemory: ClientMemory, keptBy tenant: Tenant) {
        self.clientMemory = clientMemory
        self.tenant = tenant
        isKept = tenant != .backend
    }

    /// Reserves more bytes. False: client memory, or the tenant's share, is used up. With
    /// `isNeeded`, only the share counts. For `isIndivisible`, see `Pool.tryAcquire`.
    public func tryGrow(by bytes: Int, isNeeded: Bool = false, isIndivisible: Bool = false) -> Bool
    {
        if isKept {
            isOverShare = !clientMemory.withPools {
                $0.tryAcquireKept(bytes, for: tenant, isIndivisible: isIndivisible)
            }
            if isOverShare { return false }
        }
        if isNeeded {
            clientMemory.forceAcquire(bytes, for: tenant)
        } else if !clientMemory.tryAcquire(bytes, for: tenant) {
            releaseShare(bytes)
            return false
        }
        count += bytes
        return true
    }

    /// Charges the tenant for a buffer that it keeps alive outside a connection's output.
    public func charge(for buffer: SharedBytes) {
        referredBytes += buffer.count
        clientMemory.charge(buffer.count, to: tenant)
    }

    /// A part of the memory is freed before the rest.
    public func shrink(by bytes: Int) {
        let freed = min(bytes, count)
        count -= freed
        clientMemory.release(freed, from: tenant)
        releaseShare(freed)
    }

    private func releaseShare(_ bytes: Int) {
        if isKept { clientMemory.withPools { $0.releaseKept(bytes, from: tenant) } }
    }

    deinit {
        if count > 0 { shrink(by: count) }
        if referredBytes > 0 { clientMemory.refund(referredBytes, to: tenant) }
    }
}
