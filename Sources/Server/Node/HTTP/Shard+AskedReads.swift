import Accounts
import Buffers
import HTTPAPI
import Monitoring
import Storage
import Keyspace
import Machine
import Wire

/// A view of the mailbox message in which another shard forwarded a plain read.
@safe struct AskedRead {
    let message: UnsafeRawBufferPointer
    let head: Message.Read
    var record: FetchedRecord?

    init(_ message: UnsafeRawBufferPointer) {
        unsafe self.message = unsafe message
        head = unsafe message.load(as: Message.Read.self)
    }

    var key: Key {
        let name = unsafe UnsafeRawBufferPointer(
            rebasing: message[MemoryLayout<Message.Read>.size...])
        return unsafe Key(head.table, name, hash: head.hash)
    }
}

/// The fast path for GETs of keys that another shard owns. The key's shard sends back the complete
/// reply, so the connection's shard only copies it to the output.
///
/// In all other cases (no such key, a value that is not JSON, a record that is not on disk yet) the
/// key's shard takes the general path, which gives the same reply.
extension Shard {
    /// Forwards a read to the key's shard. False: the general path has to take the request.
    mutating func askRead(
        _ line: Line, _ name: UnsafeRawBufferPointer, _ table: TableNumber, hash: UInt64,
        of target: Int, _ section: HTTPHeadMemo.Section
    ) -> Bool {
        let headBytes = MemoryLayout<Message.Read>.size
        // Reading a record without an owner needs a permission, even in an open table.
        guard
            var asker = http.callers.asker(
                section, nowMs: turn.wallMs, ends: accounts.authenticator.ends)
        else { return false }
        if http.callers.hasLocalHead(section), isOwnUser(line) { asker = asker.adding(.ownerless) }
        guard mail.pending.hasFreeForRequest,
            mayAwaitMore(line),
            let place = unsafe mailbox(to: target).reserve(headBytes &+ name.count)
        else { return false }
        // The record may turn out to be long enough for compression.
        let accepted = unsafe http.heads.field(.acceptEncoding, of: section)
        let ticket = unsafe awaitAnswer(
            line, accepted.map { unsafe ReplyShape(accepting: $0) } ?? [])
        unsafe place.storeBytes(
            of: Message.Read(
                table: table, hash: hash, ticket: ticket, payer: replyMemory.payer, asker: asker),
            as: Message.Read.self)
        unsafe (place + headBytes).copyMemory(
            from: name.baseAddress.unsafelyUnwrapped, byteCount: name.count)
        return true
    }

    /// Answers the first `count` of `askedReads`. All of their records are prefetched before the
    /// first one is needed.
    mutating func answerAskedReads(_ count: Int, from shard: Int) {
        guard count > 0 else { return }
        let asked = unsafe mail.askedReads
        if isLoading {
            for place in 0..<count { unsafe receive(asked[place].message, from: shard) }
            return
        }
        for place in 0..<count { unsafe store.keyspace.prepare(asked[place].head.hash) }
        for place in 0..<count {
            let read = unsafe asked + place
            unsafe read.pointee.record = store.keyspace.fetch(read.pointee.head.hash)
        }
        // Prefetched records are valid until the keyspace changes.
        var isNear = true
        for place in 0..<count {
            let read = unsafe asked + place
            if !isNear { unsafe read.pointee.record = nil }
            if unsafe !answerAskedRead(read.pointee, from: shard) { isNear = false }
        }
    }

    /// False: the read took the general path, so the keyspace may have changed.
    @discardableResult
    mutating func answerAskedRead(_ read: AskedRead, from shard: Int) -> Bool {
        if hasLocks, mustWait(read.head.hash) {
            let lockSet = KeyLocks.LockSet(keys: [read.head.hash])
            unsafe queueBehindLock(read.message, lockSet, from: shard)
            return true
        }
        let key = read.key
        let found =
            if let near = read.record {
                store.keyspace.get(key, near: near, at: turn.wallMs)
            } else {
                store.keyspace.get(key, at: turn.wallMs)
            }
        let headBytes = MemoryLayout<Message.ReadAnswer>.size
        // The table may have stopped being public since the read was forwarded.
        if let record = found, store.rules(of: key.table).read == .open,
            !(store.agreesOnLogs && hasDivertedWrites), let size = plainSize(record),
            unsafe mail.backlogs[shard].isEmpty,
            let place = unsafe mailbox(to: shard).reserve(headBytes &+ size.total)
        {
            unsafe place.storeBytes(
                of: Message.ReadAnswer(
                    count: UInt32(truncatingIfNeeded: size.count), ticket: read.head.ticket),
                as: Message.ReadAnswer.self)
            unsafe writePlainReply(record, size, to: place + headBytes)
            mailbox(to: shard).trim(to: headBytes &+ size.count)
            return true
        }
        var work = unsafe TableWork(
            kind: .get, table: read.head.table, hash: read.head.hash, key: key.bytes)
        work.asker = read.head.asker
        replyMemory.payer = read.head.payer
        let outcome = runWork(work)
        if outcome.mustWait {
            waitForRoom(work, ticket: read.head.ticket, from: shard)
        } else if outcome.status.isTrouble {
            let refusal = explain(outcome, of: work, to: shard, ticket: read.head.ticket)
            postAnswer(refusal, to: shard, ticket: read.head.ticket)
        } else {
            postAnswer(outcome, to: shard, ticket: read.head.ticket)
        }
        return false
    }

    mutating func receiveReadAnswer(_ message: UnsafeRawBufferPointer) {
        let head = unsafe message.load(as: Message.ReadAnswer.self)
        let start = MemoryLayout<Message.ReadAnswer>.size
        let reply = unsafe UnsafeRawBufferPointer(
            rebasing: message[start..<start &+ Int(head.count)])
        metrics.counters.answers2xx &+= 1
        deliver(head.ticket) { shard, line, _ in
            // Adds a block if the last one is full.
            _ = shard.writer(line)
            if unsafe !shard.append(line, reply) { shard.close(line) }
        }
    }
}
