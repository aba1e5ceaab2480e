public import Cluster

/// An event from the engine for the thread that owns an ``EngineLink``.
public enum EngineEvent: Sendable {
    /// Also sent after each reconnection. All subscriptions are active.
    case connected
    case disconnected(reason: String)
    /// A live message. It was sent once and is stored nowhere.
    case message(subject: String, payload: [UInt8], replyTo: String?)
    /// A message that was just stored in `S`, for those who subscribed to `r.<group>`. `subject` is
    /// where it was appended: `s.<group>`.
    case followed(subject: String, StoredMessage)
    case appended(ticket: UInt64, Appended)
    /// Messages of one subject after a sequence, in order. If the result is whole, there are no
    /// more at the moment. Otherwise, read again after the last one.
    case read(ticket: UInt64, messages: [StoredMessage], isWhole: Bool)
    case readFailed(ticket: UInt64, reason: String)
    /// The reply to `provision` and `trim`; `failure` is nil once it is done.
    case done(ticket: UInt64, failure: String?)
}

/// A message that is stored in a stream.
public struct StoredMessage: Equatable, Sendable {
    public var sequence: UInt64
    /// The sequence of the subject's previous message, as the append expected it; 0 for none.
    public var previous: UInt64
    public var payload: [UInt8]
}

/// Why the engine cannot be used: one sentence, and what to do about it.
public struct EngineFailure: Error, Equatable, Sendable, CustomStringConvertible {
    public let what: String
    public let hint: String

    public var description: String { hint.isEmpty ? what : "\(what); \(hint)" }

    public init(_ what: String, hint: String = "") {
        self.what = what
        self.hint = hint
    }
}
