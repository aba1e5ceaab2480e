import Safety
import ShardRuntime
import Wire

extension Message {
    /// A message between the shard that runs a long command and the shard of the command's client.
    struct Abandoned: MessageHead {
        static var kind: Kind { .abandoned }
        let kind = Self.kind
        /// True: asks whether the client is still there. False: reports that it is gone.
        var isQuery: Bool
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
    private static var queryIntervalMs: UInt64 { 100 }

    /// Ends a command whose client has left, before its next step.
    static func endIfAbandoned(_ long: LongCommand, on shard: inout Shard) {
        let head = long.head
        guard head.metadata.flags.contains(.readonly), head.ticket != 0 else { return }
        let isOld = shard.turn.nowMs &- long.sinceMs > Shard.halfOpenMsMax
        let caller = long.caller
        if caller == shard.shardIndex {
            if isAbandoned(head.ticket, isOld: isOld, on: &shard) { long.work = .abandoned }
        } else if shard.turn.nowMs &- long.lastQueryMs >= queryIntervalMs {
            long.lastQueryMs = shard.turn.nowMs
            send(
                to: caller, Message.Abandoned(isQuery: true, isOld: isOld, ticket: head.ticket),
                on: &shard)
        }
    }

    /// Ends the wait of a blocked command if its client has left.
    static func endWaitIfAbandoned(_ ticket: UInt64, of caller: Int, on shard: inout Shard) {
        guard caller == shard.shardIndex else {
            return send(
                to: caller, Message.Abandoned(isQuery: true, ticket: ticket), on: &shard)
        }
        if isAbandoned(ticket, isOld: false, on: &shard) {
            Blocking.unblockWaitingClient(ticket, of: caller, on: &shard)
        }
    }

    static func receiveAbandonmentNotice(
        _ message: MessageView, from sender: Int, on shard: inout Shard
    ) {
        let notice = message.head(as: Message.Abandoned.self)
        if notice.isQuery {
            guard isAbandoned(notice.ticket, isOld: notice.isOld, on: &shard) else { return }
            return send(
                to: sender, Message.Abandoned(isQuery: false, ticket: notice.ticket), on: &shard)
        }
        Blocking.unblockWaitingClient(notice.ticket, of: sender, on: &shard)
        for long in shard[.redis].longCommands.longCommands
        where long.caller == sender && long.head.ticket == notice.ticket {
            long.work = .abandoned
        }
    }

    private static func send(
        to target: Int, _ notice: Message.Abandoned, on shard: inout Shard
    ) {
        shard.postMessage(notice, to: target)
    }

    /// Whether nobody waits for the reply to a ticket of this shard.
    private static func isAbandoned(_ ticket: UInt64, isOld: Bool, on shard: inout Shard) -> Bool {
        var ticket = ticket
        if let index = shard.mail.pending.index(ofTicket: ticket),
            case .transaction(let id, _) = shard.mail.pending.recipient(at: index)
        {
            let transaction = shard[.redis].coordinator.coordinated[SlotID(rawValue: id)]
            if transaction.hasBegunWriting { return false }
            ticket = transaction.ticket
        }
        guard let connection = shard.connection(ofTicket: ticket) else { return true }
        return isOld && connection.flags.contains(.peerEnded)
    }
}
