import Safety
import ShardRuntime
import Wire

extension Message {
    /// A message between the shard that has a long or blocked command, and the shard of its client.
    struct Abandoned: MessageHead {
        static var kind: Kind { .abandoned }
        let kind = Self.kind
        /// True: asks whether the client is still there. False: reports that it is gone.
        let isQuery: Bool
        /// The command has run for longer than `halfOpenMsMax`.
        let isOld: Bool
        let ticket: UInt64
    }
}

extension Message.Abandoned {
    /// Answers a query, or ends the command whose client is gone.
    func handle(from sender: Int, on shard: inout Shard) {
        if isQuery {
            guard isClientGone(on: &shard) else { return }
            return shard.postMessage(Self(isQuery: false, isOld: false, ticket: ticket), to: sender)
        }
        Blocking.unblockWaitingClient(ticket, of: sender, on: &shard)
        for long in shard[.redis].longCommands.all { long.abandon(ifAwaitedBy: ticket, on: sender) }
    }

    /// Whether nobody waits for the reply. `shard` is that of the client.
    func isClientGone(on shard: inout Shard) -> Bool {
        var ticket = ticket
        if let index = shard.mail.pending.index(ofTicket: ticket),
            case .transaction(let id, _) = shard.mail.pending.recipient(at: index)
        {
            let transaction = shard[.redis].coordinator[SlotID(rawValue: id)]
            if transaction.writes.haveBegun { return false }
            ticket = transaction.ticket
        }
        guard let connection = shard.connection(ofTicket: ticket) else { return true }
        return isOld && connection.flags.contains(.peerEnded)
    }
}
