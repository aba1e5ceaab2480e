import Safety
import ShardRuntime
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
enum AbandonedCommands {
    /// How often another shard is asked whether the client is still there.
    private static var askEveryMs: UInt64 { 100 }

    /// Ends a command whose client has left, before its next step.
    static func endIfAbandoned(_ long: LongCommand, on shard: inout Shard) {
        let head = long.head
        guard head.facts.flags.contains(.readonly), head.ticket != 0 else { return }
        let isOld = shard.turn.nowMs &- long.sinceMs > Shard.halfOpenMsMax
        let caller = long.caller
        if caller == shard.shardIndex {
            if isAbandoned(head.ticket, isOld, on: &shard) { long.work = .abandoned }
        } else if shard.turn.nowMs &- long.askedMs >= askEveryMs {
            long.askedMs = shard.turn.nowMs
            sendAbandoned(
                caller, Message.Abandoned(isQuestion: true, isOld: isOld, ticket: head.ticket),
                on: &shard)
        }
    }

    /// Ends the wait of a blocked command if its client has left.
    static func askWhetherAbandoned(_ ticket: UInt64, of caller: Int, on shard: inout Shard) {
        guard caller == shard.shardIndex else {
            return sendAbandoned(
                caller, Message.Abandoned(isQuestion: true, ticket: ticket), on: &shard)
        }
        if isAbandoned(ticket, false, on: &shard) {
            Blocking.endWaiting(ticket, of: caller, on: &shard)
        }
    }

    static func receiveAbandoned(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        let about = message.head(as: Message.Abandoned.self)
        if about.isQuestion {
            guard isAbandoned(about.ticket, about.isOld, on: &shard) else { return }
            return sendAbandoned(
                sender, Message.Abandoned(isQuestion: false, ticket: about.ticket), on: &shard)
        }
        Blocking.endWaiting(about.ticket, of: sender, on: &shard)
        for long in shard[.redis].longCommands
        where long.caller == sender && long.head.ticket == about.ticket {
            long.work = .abandoned
        }
    }

    private static func sendAbandoned(
        _ target: Int, _ about: Message.Abandoned, on shard: inout Shard
    ) {
        shard.postMessage(about, to: target)
    }

    /// Whether nobody waits for the reply to a ticket of this shard.
    private static func isAbandoned(_ ticket: UInt64, _ isOld: Bool, on shard: inout Shard) -> Bool
    {
        var ticket = ticket
        if let place = shard.mail.pending.index(ofTicket: ticket),
            case .transaction(let id, _) = shard.mail.pending.recipient(at: place)
        {
            let transaction = shard[.redis].coordinated[SlotID(rawValue: id)]
            if transaction.hasBegunWriting { return false }
            ticket = transaction.ticket
        }
        guard let connection = shard.connection(ofTicket: ticket) else { return true }
        return isOld && connection.flags.contains(.peerEnded)
    }
}
