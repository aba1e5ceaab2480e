import Buffers
import Glibc
import Pools

/// Counts what libcurl holds as client memory. A hook's creator pays for its requests in flight,
/// and the node for idle connections.
///
/// Users choose the receivers of pushes, so pushes wait when memory is short. Webhooks wait only
/// for `LongBodies`. Both wait for descriptors, so that clients and the journal keep most of those.
struct RequestMemory {
    private struct Charge {
        let tenant: Tenant
        let isPush: Bool
        var bytes = 0
    }

    /// A push is charged at least this, which is enough for a TLS handshake with a real push
    /// service. Otherwise a burst would begin more pushes than can finish.
    private static let pushBytesMin = 256 << 10

    private let clientMemory: ClientMemory
    /// A connection takes three descriptors. Requests get a quarter of all, and pushes half of that.
    private let countMax: Int
    /// A user whose receivers never answer must leave some of these to the others.
    private var pushSlots: Pool
    /// Its refusals count as those of the hooks' queue, where a refused push goes on waiting.
    private var pushes: Pool
    private var charges: [UInt64: Charge] = [:]
    private var idleBytes = 0
    private(set) var heldBytes = 0

    init(countedIn clientMemory: ClientMemory) {
        self.clientMemory = clientMemory
        countMax = max(2, sysconf(Int32(_SC_OPEN_MAX)) / 12)
        pushSlots = Pool(.hookQueue, capacity: countMax / 2)
        pushes = Pool(.hookQueue, capacity: clientMemory.bytesMax / 2)
    }

    var idleBytesMax: Int { clientMemory.backlogBytesMax / 2 }

    /// False: the request must wait. It is charged its body until libcurl has copied that.
    mutating func tryBeginRequest(
        _ number: UInt64, bodyBytes: Int, for tenant: Tenant, isPush: Bool
    ) -> Bool {
        guard charges.count < countMax, !isPush || pushSlots.hasCapacity(1, for: tenant) else {
            return false
        }
        charges[number] = Charge(tenant: tenant, isPush: isPush)
        if isPush { pushSlots.forceAcquire(1, for: tenant) }
        if tryResizeRequest(number, to: bodyBytes) { return true }
        endRequest(number)
        return false
    }

    /// False: the request must end.
    mutating func tryResizeRequest(_ number: UInt64, to bytes: Int) -> Bool {
        guard let charge = charges[number] else { return false }
        let bytes = charge.isPush ? max(bytes, Self.pushBytesMin) : bytes
        if charge.isPush, bytes > charge.bytes, !admits(bytes - charge.bytes, forPush: charge) {
            return false
        }
        setCharge(of: number, to: bytes)
        return true
    }

    mutating func endRequest(_ number: UInt64) {
        setCharge(of: number, to: 0)
        if let charge = charges.removeValue(forKey: number), charge.isPush {
            pushSlots.release(1, from: charge.tenant)
        }
    }

    mutating func setIdleBytes(_ bytes: Int) {
        count(bytes - idleBytes, for: .backend)
        idleBytes = bytes
    }

    private func admits(_ bytes: Int, forPush charge: Charge) -> Bool {
        // One push at a time is sent however small the memory is.
        if pushes.count == charge.bytes { return true }
        guard pushes.hasCapacity(bytes, for: charge.tenant) else {
            pushes.countRefusal(of: bytes, for: charge.tenant)
            return false
        }
        return clientMemory.admits(bytes, for: charge.tenant)
    }

    private mutating func setCharge(of number: UInt64, to bytes: Int) {
        guard let charge = charges[number], bytes != charge.bytes else { return }
        charges[number]?.bytes = bytes
        count(bytes - charge.bytes, for: charge.tenant)
        guard charge.isPush else { return }
        pushes.release(charge.bytes, from: charge.tenant)
        pushes.forceAcquire(bytes, for: charge.tenant)
    }

    private mutating func count(_ difference: Int, for tenant: Tenant) {
        if difference > 0 { clientMemory.forceAcquire(difference, for: tenant) }
        if difference < 0 { clientMemory.release(-difference, from: tenant) }
        heldBytes += difference
    }
}
