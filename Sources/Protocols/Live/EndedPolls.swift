import Accounts
import ShardRuntime

/// The long polls whose wait is over, and that have no reply yet.
///
/// One append, or the end of one token, can end thousands at once. Each then reads its log, which
/// takes time, reply slots and space in a mailbox. So they take turns.
struct EndedPolls {
    typealias Completion = (inout Shard, Connection, Credential) -> Void

    struct Poll {
        let connection: UInt32
        let credential: Credential
        let completion: Completion
    }

    /// About a millisecond's work.
    private static let repliesPerTurn = 64

    private var order: ArraySlice<UInt32> = []
    /// By connection. A later poll in the same slot replaces that of a client who has left.
    private var polls: [UInt32: Poll] = [:]
    private var turn: UInt32 = 0
    private var countInTurn = 0

    var count: Int { order.count }

    mutating func add(_ poll: Poll) {
        if polls.updateValue(poll, forKey: poll.connection) == nil { order.append(poll.connection) }
    }

    /// nil: none waits, or this turn has had its share.
    mutating func popNext(inTurn turn: UInt32) -> Poll? {
        if turn != self.turn {
            self.turn = turn
            countInTurn = 0
        }
        guard countInTurn < Self.repliesPerTurn, let connection = order.popFirst(),
            let poll = polls.removeValue(forKey: connection)
        else { return nil }
        countInTurn += 1
        if order.isEmpty {
            order = []
            polls = [:]
        }
        return poll
    }
}
