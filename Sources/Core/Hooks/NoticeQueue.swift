public import Pools

/// Webhooks about events that no record keeps. They wait in memory only, and clients can cause
/// them, so the queue is small and refuses what does not fit. The clients take turns.
public struct NoticeQueue {
    private final class Notice: Scheduled {
        let message: [UInt8]
        let tenant: Tenant
        var failures = 0

        init(_ message: [UInt8], _ tenant: Tenant) {
            self.message = message
            self.tenant = tenant
        }

        var bytes: Int { message.count + 128 }
    }

    /// One tenant gets half: a hundred of the longest client events, or about 4,000 short ones.
    static let bytesMax = 2 << 20
    /// The pauses between this many attempts add up to four minutes.
    static let attemptsMax = 9
    /// Tells the number of a notice's request from that of a hook's.
    private static let firstNumber: UInt64 = 1 << 63

    private var due = FairQueue<Notice>(.pusherWebhooks, capacity: bytesMax)
    private var retries = Schedule<Notice>()
    private var sending: [UInt64: Notice] = [:]
    private var merged: Set<[UInt8]> = []
    private var nextNumber = firstNumber

    public private(set) var metrics = HookMetrics()

    public init() {}

    public static func isNotice(_ number: UInt64) -> Bool { number >= firstNumber }

    public var nextDueMs: Int64? {
        guard sending.count < DeliveryQueue.inFlightPerHookMax else { return nil }
        return due.isEmpty ? retries.first?.dueMs : 0
    }

    /// `merges`: an equal notice that is pending stands for this one. False: it adds nothing to send.
    public mutating func add(_ message: [UInt8], for tenant: Tenant, merges: Bool) -> Bool {
        if merges, merged.contains(message) { return false }
        let notice = Notice(message, tenant)
        guard due.tryEnqueue(notice, amount: notice.bytes, for: tenant) else {
            metrics.drops += 1
            return false
        }
        if merges { merged.insert(message) }
        metrics.pendingCount += 1
        return true
    }

    public mutating func startNextAttempt(atMs nowMs: Int64) -> (number: UInt64, message: [UInt8])?
    {
        while let notice = retries.first, notice.dueMs <= nowMs {
            retries.set(notice, dueMs: nil)
            due.enqueue(alreadyCounted: notice, for: notice.tenant)
        }
        guard sending.count < DeliveryQueue.inFlightPerHookMax, let notice = due.popNext() else {
            return nil
        }
        nextNumber += 1
        sending[nextNumber] = notice
        return (nextNumber, notice.message)
    }

    public mutating func finishAttempt(_ number: UInt64, isDelivered: Bool, atMs nowMs: Int64) {
        guard let notice = sending.removeValue(forKey: number) else { return }
        if isDelivered {
            metrics.deliveries += 1
        } else {
            metrics.failures += 1
            notice.failures += 1
            if notice.failures < Self.attemptsMax {
                return retries.set(notice, dueMs: nowMs + 500 << Int64(notice.failures))
            }
            metrics.drops += 1
        }
        merged.remove(notice.message)
        due.pool.release(notice.bytes, from: notice.tenant)
        metrics.pendingCount -= 1
    }
}
