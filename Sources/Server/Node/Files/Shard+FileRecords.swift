import Accounts
import Cluster
import Files
import HTTPAPI
import Keyspace
import Pools
import Safety
import Storage
import Wire

typealias FileReply<Value> = (inout Shard, Result<Value, FileFailure>) -> Void

/// One client's operation on files, and where its result goes.
struct FileCall<Value: Sendable> {
    let table: TableNumber
    let caller: Caller
    let reply: FileStore.Reply<Value>

    func fail(_ failure: FileFailure) { reply(.failure(failure)) }
}

/// The client of a transfer, whose login may end while the bytes move.
struct TransferClient {
    var who: Credential
    let payer: Payer
    /// How many revocations are known not to concern `who`.
    private var endsSeen: Int

    init(_ who: Credential, _ payer: Payer, on shard: inout Shard) {
        self.who = who
        self.payer = payer
        endsSeen = shard.accounts.authenticator.endsSoFar
    }

    /// Ends the credential if it has been revoked.
    mutating func refresh(on shard: inout Shard) {
        if let ends = shard.accounts.authenticator.ends(since: &endsSeen),
            who.isEnded(by: ends, shard.store.owners)
        {
            who.endsAtMs = 0
        }
    }
}

/// A write or, without an entry, a deletion in the table `files`.
struct FileChange {
    var key: [UInt8]
    var entry: FileEntry?
    var expiresAtMs: Int64 = 0
    var ifMatch: [UInt8]?
    var ifNoneMatch: [UInt8]?
    var needsSync = false
}

/// The records of files: who may touch them, finding them, and the only way to write them.
extension Shard {
    /// Begins an operation. nil: it is refused, and `then` will be told.
    mutating func beginCall<Value>(as who: Credential, _ then: @escaping FileReply<Value>)
        -> FileCall<Value>?
    {
        let reply = inbox.later(then)
        if turn.wallMs >= who.endsAtMs {
            reply(.failure(.signedOut))
        } else if isLoading {
            reply(.failure(.unavailable("The node is still loading")))
        } else if let table = openFiles(), !fileStore.hasFailed {
            return FileCall(
                table: table, caller: who.caller(atMs: turn.wallMs).adding(.writesFiles),
                reply: reply
            )
        } else {
            reply(
                .failure(
                    .unavailable(
                        "The node cannot serve files: it has too many tables, or no threads")))
        }
        return nil
    }

    /// Whether the caller may use a key or, with `isPrefix`, some key that begins with it.
    mutating func admits<Value>(
        _ call: FileCall<Value>, _ use: Grants.Use, _ key: [UInt8], isPrefix: Bool = false
    ) -> Bool {
        let access =
            use == .read
            ? store.reading(call.table, call.caller) : store.writing(call.table, call.caller)
        return unsafe isPrefix ? access.admits(prefix: key.bytes) : access.admits(key.bytes)
    }

    /// `admits`, and fails the call if it does not.
    mutating func require<Value>(
        _ call: FileCall<Value>, _ use: Grants.Use, _ key: [UInt8], isPrefix: Bool = false
    ) -> Bool {
        if admits(call, use, key, isPrefix: isPrefix) { return true }
        let rules = store.rules(of: call.table)
        let why =
            use == .read
            ? Store.mayNotRead(rules, call.caller) : Store.mayNotWrite(rules, call.caller)
        call.fail(call.caller.isSignedIn ? .forbidden("\(why)") : .signedOut)
        return false
    }

    /// Runs `step` once this node has every write that a strong table has acknowledged.
    mutating func whenCurrent<Value>(
        _ call: FileCall<Value>, _ step: @escaping (inout Shard) -> Void
    ) {
        guard store.isStrong(call.table) else { return step(&self) }
        let refusal = FileFailure.unavailable("\(Self.noMajority)")
        if !afterAgreement({ $1 ? step(&$0) : call.fail(refusal) }) { call.fail(refusal) }
    }

    mutating func lookUp<Value>(
        _ path: FilePath, _ call: FileCall<Value>,
        _ step: @escaping (inout Shard, FilePlace) -> Void
    ) {
        whenCurrent(call) { shard in
            shard.runOnAllShards(FileLookup(call.table, path)) { shard, parts in
                step(&shard, parts.reduce(FilePlace()) { $0.joined(with: $1) })
            }
        }
    }

    /// Carries out a change wherever its key lives. `then` gets the version and stamp of a new record.
    mutating func apply<Value>(
        _ change: FileChange, _ call: FileCall<Value>, then: @escaping FileReply<(UInt64, Stamp)?>
    ) {
        let reply = inbox.later(then)
        if let why = unsafe writeRefusal?.error { return reply(.failure(.unavailable(why.string))) }
        let isStrong = store.isStrong(call.table)
        guard !isStrong, change.ifMatch != nil || change.ifNoneMatch != nil else {
            return submit(change, call, isStrong: isStrong, reply)
        }
        switch requestLease() {
        case .here: submit(change, call, isStrong: false, reply)
        case .refused(let block):
            Self.reportRefusal(block)
            reply(.failure(.unavailable("\(block.message)")))
        case .waits:
            asLeader { shard, block in
                if let block { return reply(.failure(.unavailable("\(block.message)"))) }
                shard.submit(change, call, isStrong: false, reply)
            }
        }
    }

    private mutating func submit<Value>(
        _ change: FileChange, _ call: FileCall<Value>, isStrong: Bool,
        _ reply: @escaping FileStore.Reply<(UInt64, Stamp)?>
    ) {
        let busy = FileFailure.unavailable("The node is too busy: try again")
        guard mayWaitForCluster else { return reply(.failure(busy)) }
        let then = { (_: inout Shard, answer: WorkAnswer?) in
            guard let answer else { return reply(.failure(busy)) }
            unsafe reply(Self.failure(answer).map { .failure($0) } ?? .success(answer.tag))
        }
        let parts = [
            change.key, change.entry?.json ?? [], change.ifMatch ?? [], change.ifNoneMatch ?? [],
        ]
        unsafe Array(parts.joined()).withUnsafeBytes { all in
            func part(_ index: Int) -> UnsafeRawBufferPointer {
                let start = parts[..<index].reduce(0) { $0 + $1.count }
                return unsafe UnsafeRawBufferPointer(
                    rebasing: all[start..<start + parts[index].count])
            }
            var work = unsafe TableWork(
                kind: change.entry == nil ? .delete : .put, caller: call.caller, table: call.table,
                hash: store.keyspace.hashing.hash(call.table, part(0).bytes), key: part(0),
                value: part(1)
            )
            if change.ifMatch != nil { unsafe work.ifMatch = part(2) }
            if change.ifNoneMatch != nil { unsafe work.ifNoneMatch = part(3) }
            if change.expiresAtMs > 0 { work.ttlMs = max(1, change.expiresAtMs - turn.wallMs) }
            work.needsSync = change.needsSync
            if isStrong { return unsafe propose(work, then: then) }
            unsafe submit(work, then: then)
        }
    }

    @unsafe private static func failure(_ answer: WorkAnswer) -> FileFailure? {
        let message = unsafe answer.error?.string ?? ""
        return switch answer.status {
        case .ok, .created: nil
        case .notFound: .notFound
        case .preconditionFailed, .badRequest: .changed
        case .unauthorized, .forbidden: .forbidden(message)
        case .insufficientStorage: .noRoom(message)
        default: .unavailable(message)
        }
    }
}
