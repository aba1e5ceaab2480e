package import Keyspace
import Safety

/// Each publisher's accepted messages that have not been handed to their streams.
///
/// A publisher above its share waits. Others wait only if many shares are in use, so one flood
/// delays nobody else, however far it has got before it was stopped.
package struct MessageShares {
    /// Somebody has to wait, or may go on.
    struct Change {
        /// nil: all users.
        let publisher: Principal?
        let isFull: Bool
    }

    /// The events of Pusher's clients have the same owner as the backend's, but a share of their own.
    package static let pusherClients = Principal(rawValue: .max)
    private static let sharesMax = 8
    private static let clientEventStart = Array(#"{"event":"client-"#.utf8)

    private let shareBytes: Int
    /// The bytes of the latest publisher. It mostly sends the next message too, which then needs no
    /// lookup.
    private var latest = (publisher: Principal.anonymous, bytes: 0)
    private var others: [Principal: Int] = [:]
    /// The sum of all bytes, with at most one share of each publisher.
    private var commonBytes = 0

    init(shareBytes: Int) { self.shareBytes = shareBytes }

    /// Whose share a message takes. The third brace of its text opens the published value.
    package static func publisher(of bytes: RawSpan, owner: Principal) -> Principal {
        guard owner == .pusher else { return owner }
        var braces = 0
        for start in 0..<max(0, bytes.count - clientEventStart.count)
        where bytes[start] == UInt8(ascii: "{") {
            braces += 1
            guard braces == 3 else { continue }
            for (offset, byte) in clientEventStart.enumerated() where bytes[start + offset] != byte
            { return owner }
            return pusherClients
        }
        return owner
    }

    var isEmpty: Bool { latest.bytes == 0 && others.isEmpty }

    func isFull(for publisher: Principal) -> Bool {
        let bytes = publisher == latest.publisher ? latest.bytes : others[publisher, default: 0]
        return isCrowded || bytes > shareBytes
    }

    /// `count` is negative for messages that leave.
    mutating func addBytes(_ count: Int, of publisher: Principal) -> [Change] {
        if publisher != latest.publisher {
            if latest.bytes > 0 { others[latest.publisher] = latest.bytes }
            latest = (publisher, others.removeValue(forKey: publisher) ?? 0)
        }
        let before = latest.bytes
        let wasCrowded = isCrowded
        let after = before + count
        latest.bytes = max(0, after)
        commonBytes += min(after, shareBytes) - min(before, shareBytes)
        var changes: [Change] = []
        if (before > shareBytes) != (after > shareBytes) {
            changes.append(Change(publisher: publisher, isFull: after > shareBytes))
        }
        if wasCrowded != isCrowded { changes.append(Change(publisher: nil, isFull: isCrowded)) }
        return changes
    }

    private var isCrowded: Bool { commonBytes > Self.sharesMax * shareBytes }
}
