import HTTPAPI
import Keyspace
import Safety
import Wire

/// A row of `needletail.outbox`.
struct OutboxRow {
    let number: UInt64
    let verb: String
    /// As bytes, because `String` takes two spellings of an accented letter for equal.
    let topic: [UInt8]
    /// Empty for a deletion or a withdrawal, and for a value that was too long to be read.
    let value: [UInt8]
    var ttlMs: Int64 = 0
    var keep: Int?
    var id: [UInt8] = []
    var isQuiet = false
    var isMuted = false

    var isWithdrawal: Bool { verb == "withdraw" }

    var kind: CallRun.Kind? {
        switch verb {
        case "put", "delete": .records
        case "append", "withdraw": .entries
        case "publish": .messages
        default: nil
        }
    }

    var table: [UInt8] { Array(topic.prefix { $0 != UInt8(ascii: "/") }) }
    var key: [UInt8] { Array(topic.drop { $0 != UInt8(ascii: "/") }.dropFirst()) }

    /// Why no node can apply it. The functions in SQL check topics too, but a row may be written
    /// without them.
    var fault: String? {
        let table = table
        guard kind != nil, (1...Key.bytesMax).contains(topic.count - table.count - 1),
            TableName.validate(table.bytes) == .valid, !table.bytes.equals(Tables.filesName)
        else { return "The node does not take this verb or topic" }
        if isWithdrawal || !id.isEmpty, EntryName(id.bytes) == nil {
            return "An id has 1 to 128 bytes"
        }
        if verb == "delete" || isWithdrawal { return nil }
        if value.isEmpty { return "The value is longer than --max-value allows" }
        guard
            case .invalid(let offset, let reason) = JSONValidator.validate(value.bytes)
        else { return nil }
        return ErrorText.notJSON(at: offset, reason: reason).string
    }

    /// Whether it may join the run that begins with `first`. A full node may refuse a run with an
    /// append as a whole, so no append joins a withdrawal.
    func joinsRun(of first: OutboxRow) -> Bool {
        kind == first.kind && (isWithdrawal || !first.isWithdrawal && keep == first.keep)
    }
}

/// What the database has yet to learn about calls.
struct BatchOutcome {
    /// These rows go. Those in `failures` move to `needletail.failed`.
    var finished: [UInt64] = []
    var failures: [(number: UInt64, reason: String)] = []
    /// Topics that can't be written now, and the last reason.
    var delayed: [[UInt8]] = []
    var delayReason = ""

    mutating func recordFinishedCall(_ number: UInt64, failure: String?) {
        finished.append(number)
        if let failure { failures.append((number, failure)) }
    }
}

/// The calls of one read of the outbox. They are applied in rounds, and a round has one run for
/// each key. So a call begins only when all earlier calls on its key are safe, or in its own step.
struct Batch {
    private var queues: [ArraySlice<OutboxRow>] = []
    private(set) var outcome = BatchOutcome()

    var isFinished: Bool { queues.isEmpty }

    /// `rows` are in the order of their numbers.
    init(_ rows: [OutboxRow]) {
        var indexByTopic: [[UInt8]: Int] = [:]
        for row in rows {
            if let fault = row.fault {
                outcome.recordFinishedCall(row.number, failure: fault)
            } else if let index = indexByTopic[row.topic] {
                queues[index].append(row)
            } else {
                indexByTopic[row.topic] = queues.count
                queues.append([row])
            }
        }
        // A put or a deletion makes a log forget its last number. So a batch, which a crash may
        // repeat, has either these or appends for a key. The rest waits for the next batch.
        queues = queues.map { queue in
            let first = queue.first { $0.kind != .messages }?.kind
            return queue.prefix { $0.kind == first || $0.kind == .messages }
        }
    }

    var nextRound: [CallRun] {
        queues.map { queue in
            let first = queue[queue.startIndex]
            var run = CallRun(
                table: first.table, key: first.key, kind: first.kind ?? .records, keep: first.keep)
            for row in queue.prefix(while: { $0.joinsRun(of: first) }) {
                run.add(
                    number: row.number, value: row.isWithdrawal ? [] : row.value, ttlMs: row.ttlMs,
                    id: row.id, isQuiet: row.isQuiet, isMuted: row.isMuted)
            }
            return run
        }
    }

    /// Takes a result for each run of `nextRound`. A key that made no progress is delayed. So is one
    /// whose run was cut short, or its backlog would fill every batch.
    mutating func finishRound(_ results: [RunResult]) {
        for (index, result) in zip(queues.indices, results) {
            let isOnLog = queues[index].first?.kind == .entries
            for failure in result.failures {
                guard let row = queues[index].popFirst() else { break }
                outcome.recordFinishedCall(row.number, failure: failure)
            }
            if result.mustWait, let row = queues[index].first {
                outcome.delayed.append(row.topic)
                outcome.delayReason = result.delayReason
                queues[index] = []
            }
            // A log takes all calls below its last number for applied. So the database must learn
            // of a failure before a later call raises that number.
            if isOnLog, result.failures.contains(where: { $0 != nil }) { queues[index] = [] }
        }
        queues.removeAll(where: \.isEmpty)
    }
}
