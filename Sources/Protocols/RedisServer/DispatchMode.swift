/// What sets a client's commands apart from ordinary ones: CLIENT REPLY, the log of refusals, and
/// a retry under MONITOR.
package struct DispatchMode {
    private enum Replies: UInt8 { case on, off, skipNext, skip }

    private var replies = Replies.on { didSet { updateNeedsSlowPath() } }
    private(set) var logsRefusals = false { didSet { updateNeedsSlowPath() } }
    /// The next command had to wait, after MONITOR had shown it.
    private var isNextMonitored = false { didSet { updateNeedsSlowPath() } }
    /// One of the three above needs attention. An ordinary command tests only this.
    package private(set) var needsSlowPath = false

    package init() {}

    /// The client does not want a reply to the current command.
    package var isMuted: Bool { replies != .on }

    package mutating func mute() { replies = .off }

    package mutating func unmute() { replies = .on }

    /// CLIENT REPLY SKIP.
    package mutating func skipNextReply() {
        switch replies {
        case .on: replies = .skip
        case .skip: replies = .skipNext
        case .off, .skipNext: break
        }
    }

    /// A command that began muted has ended.
    package mutating func endMutedCommand() {
        switch replies {
        case .skip: replies = .on
        case .skipNext: replies = .skip
        case .on, .off: break
        }
    }

    mutating func logRefusals(_ isOn: Bool) { logsRefusals = isOn }

    /// The command must be tried again, and MONITOR must not show it twice.
    package mutating func postponeCommand(wasMonitored: Bool) { isNextMonitored = wasMonitored }

    /// Whether MONITOR has shown the command that begins.
    package mutating func takeWasMonitored() -> Bool { exchange(&isNextMonitored, with: false) }

    private mutating func updateNeedsSlowPath() {
        needsSlowPath = logsRefusals || replies != .on || isNextMonitored
    }
}

/// Why a client's next command stays in the input: CLIENT PAUSE, or a topic without capacity.
package struct CommandDelay {
    /// Something will resume the connection, so it is not tried again each turn.
    package private(set) var isPaused = false
    private var publishWaitsSinceMs: UInt64?

    package init() {}

    package var waitsToPublish: Bool { isPaused && hasWaitingPublish }
    var hasWaitingPublish: Bool { publishWaitsSinceMs != nil }

    /// True: the pause is new, and the caller arranges for its end.
    package mutating func pause() -> Bool { !exchange(&isPaused, with: true) }

    /// False: the client was not paused.
    @discardableResult
    package mutating func resume() -> Bool { exchange(&isPaused, with: false) }

    /// Whether a PUBLISH waits, or goes on waiting. It waits at most `waitMs` in all.
    package mutating func holdsPublish(isTopicBusy: Bool, waitMs: UInt64, at nowMs: UInt64) -> Bool
    {
        let sinceMs = publishWaitsSinceMs.take() ?? nowMs
        guard isTopicBusy, nowMs < sinceMs + waitMs else { return false }
        publishWaitsSinceMs = sinceMs
        return true
    }
}
