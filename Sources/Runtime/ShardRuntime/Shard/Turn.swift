import Machine
public import Wire

/// The clock of one turn of a shard's loop: read once, so that everything in the turn agrees on the
/// time.
public struct Turn {
    /// Counts turns, to tell whether something happened in this one.
    package internal(set) var number: UInt32 = 0
    /// The number of the next commit point. A request that is served while output is sent belongs to
    /// the commit point of the next turn, so `number` can't tell.
    package internal(set) var commitNumber: UInt32 = 1
    /// When the turn began, on the monotonic clock.
    public internal(set) var startNs: UInt64 = 0
    /// When the connection that is being served began its share of the turn.
    package var shareStartNs: UInt64 = 0
    /// The last request may have taken long, so the loop that serves it reads the clock now.
    package var isClockDue = false
    var startTicks: UInt64 = 0
    /// Steps are timed and charged, and the scheduler decides who goes on.
    package internal(set) var isBusy = false
    /// Bulk work waits for the CPU quota. Such a turn is busy.
    package internal(set) var isPaused = false
    /// The turn has brought no completion and no message.
    var isIdle = false
    /// How many steps are in progress, one inside the other.
    var stepDepth: UInt8 = 0
    /// In a busy turn: the start of the time that no tenant has been charged for yet.
    var stepStartNs: UInt64 = 0
    /// New work is refused for memory (see `Checks`), or the node is not ready to serve.
    public internal(set) var mayRefuseRequests = false
    /// Milliseconds on the monotonic clock.
    public internal(set) var nowMs: UInt64
    /// Milliseconds since 1970.
    public internal(set) var wallMs: Int64
    /// The current second as an HTTP date, renewed when the second changes.
    public internal(set) var date: HTTPDate
    var dateSecond: Int64

    init(nowMs: UInt64) {
        self.nowMs = nowMs
        wallMs = Int64(Clock.wallMs())
        dateSecond = wallMs / 1000
        date = HTTPDate(epochSeconds: dateSecond)
    }
}
