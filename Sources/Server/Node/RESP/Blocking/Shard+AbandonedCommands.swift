import Safety
import Wire

extension Message {
    /// A message between the shard that runs a long command and the shard of the command's client.
    struct Abandoned: MessageHead {
        static var kind: Kind { .abandoned }
        let kind = Self.kind
        /// True: asks whether the client is still there. False: reports that it is gone.
        var isQuestion: Bool
        /// The command has run for longer than `halfOpenMsMax`.
        var isOld = false
        var ticket: UInt64
    }
}

/// Long commands whose client has disconnected.
///
/// A read is cancelled. A write still runs, because a client may send it, disconnect, and expect it
/// to take effect.
extension Shard {
    /// How often another shard is asked whether the client is still there.
    private static var askEveryMs: UInt64 { 100 }
    /// A client that has half-closed its connection may still read, or may be gone: the two cases
    /// look the same. Its command runs for at most this long.
    static var halfOpenMsMax: UInt64 { 1000 }

    /// Ends a command whose client has left, before its next step.
    mutating func endIfAbandoned(_ long: LongCommand) {
        let head = long.head
        guard head.facts.flags.contains(.readonly), head.ticket != 0 else { return }
        let isOld = turn.nowMs &- long.sinceMs > Self.halfOpenMsMax
        let caller = long.caller
        if caller == number {
            if isAbandoned(head.ticket, isOld) { long.work = .abandoned }
        } else if turn.nowMs &- long.askedMs >= Self.askEveryMs {
            long.askedMs = turn.nowMs
            sendAbandoned(
                caller, Message.Abandoned(isQuestion: true, isOld: isOld, ticket: head.ticket))
        }
    }

    /// Ends the wait of a blocked command if its client has left.
    mutating func askWhetherAbandoned(_ ticket: UInt64, of caller: Int) {
        guard caller == number else {
            return sendAbandoned(caller, Message.Abandoned(isQuestion: true, ticket: ticket))
        }
        if isAbandoned(ticket, false) { endWaiting(ticket, of: caller) }
    }

    mutating func receiveAbandoned(_ message: MessageView, from shard: Int) {
        let about = message.head(as: Message.Abandoned.self)
        if about.isQuestion {
            guard isAbandoned(about.ticket, about.isOld) else { return }
            return sendAbandoned(shard, Message.Abandoned(isQuestion: false, ticket: about.ticket))
        }
        endWaiting(about.ticket, of: shard)
        for long in resp.longCommands where long.caller == shard && long.head.ticket == about.ticket
        {
            long.work = .abandoned
        }
    }

    private mutating func sendAbandoned(_ shard: Int, _ about: Message.Abandoned) {
        postMessage(about, to: shard)
    }

    /// Whether nobody waits for the reply to a ticket of this shard.
    private mutating func isAbandoned(_ ticket: UInt64, _ isOld: Bool) -> Bool {
        var ticket = ticket
        if let place = mail.pending.place(of: ticket),
            case .transaction(let id, _) = mail.pending.recipient(place)
        {
            let transaction = resp.coordinated[id]
            if transaction.hasBegunWriting { return false }
            ticket = transaction.ticket
        }
        guard let connection = connection(of: ticket) else { return true }
        return isOld && connection.flags.contains(.peerEnded)
    }
}
