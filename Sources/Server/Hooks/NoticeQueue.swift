/// Webhooks about events that no record keeps. They wait in memory only, and clients can cause
/// them, so the queue is small and drops what does not fit.
public struct NoticeQueue {
    private final class Notice: Scheduled {
        let message: [UInt8]
        var failures = 0

        init(_ message: [UInt8]) { self.message = message }

        var bytes: Int { message.count + 128 }
    }

    /// A hundred of the longest client events, or about 4,000 short ones.
    static let bytesMax = 1 << 20
    /// The pauses between this many attempts add up to four minutes.
    static let attemptsMax = 9
    /// Tells the number of a notice's request from that of a hook's.
    private static let firstNumber: UInt64 = 1 << 63

    private var waiting = Schedule<Notice>()
    private var sending: [UInt64: Notice] = [:]
    private var merged: Set<[UInt8]> = []
    private var nextNumber = firstNumber
    private var bytes = 0

    public private(set) var metrics = HookMetrics()

    public init() {}

    public static func isNotice(_ number: UInt64) -> Bool { number >= firstNumber }

    public var nextDueMs: Int64? {
        sending.count < DeliveryQueue.ofHookMax ? waiting.first?.dueMs : nil
    }

    /// A stranger's notice merges with an equal one that is pending, and leaves half of the queue
    /// to the others. False: it adds nothing to send.
    public mutating func add(_ message: [UInt8], isOfStranger: Bool, atMs nowMs: Int64) -> Bool {
        if isOfStranger, merged.contains(message) { return false }
        let notice = Notice(message)
        guard bytes + notice.bytes <= (isOfStranger ? Self.bytesMax / 2 : Self.bytesMax) else {
            metrics.drops += 1
            return false
        }
        if isOfStranger { merged.insert(message) }
        bytes += notice.bytes
        metrics.owed += 1
        waiting.set(notice, dueMs: nowMs)
        return true
    }

    public mutating func next(atMs nowMs: Int64) -> (number: UInt64, message: [UInt8])? {
        guard let dueMs = nextDueMs, dueMs <= nowMs, let notice = waiting.first else { return nil }
        waiting.set(notice, dueMs: nil)
        nextNumber += 1
        sending[nextNumber] = notice
        return (nextNumber, notice.message)
    }

    public mutating func finish(_ number: UInt64, isDelivered: Bool, atMs nowMs: Int64) {
        guard let notice = sending.removeValue(forKey: number) else { return }
        if isDelivered {
            metrics.deliveries += 1
        } else {
            metrics.failures += 1
            notice.failures += 1
            if notice.failures < Self.attemptsMax {
                return waiting.set(notice, dueMs: nowMs + 500 << Int64(notice.failures))
            }
            metrics.drops += 1
        }
        merged.remove(notice.message)
        bytes -= notice.bytes
        metrics.owed -= 1
    }
}
