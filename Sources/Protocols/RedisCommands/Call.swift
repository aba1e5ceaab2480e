public import Keyspace
public import Safety
public import Storage
public import Wire

/// One command while it runs, on the shard that has its keys: its arguments, who sent it, and its
/// reply.
///
/// It is safe because it can't escape the scope that lends it the arguments and the writer, and the
/// store and the scratch space live as long as the shard.
///
/// What a plain GET or SET needs is inlinable, and passes no `Call` to a function that is not. So
/// the shard keeps those two calls in registers.
@safe public struct Call: ~Escapable {
    public let metadata: CommandMetadata
    @usableFromInline var arguments: RESPArguments
    @usableFromInline var context: RESPContext
    /// Where this command's reply begins in `out`.
    @usableFromInline let replyStart: Int
    @usableFromInline let outPointer: UnsafeMutablePointer<RESPWriter>
    @usableFromInline let storePointer: Immortal<Store>
    @usableFromInline let scratchPointer: UnsafeMutablePointer<CommandScratch>

    @inlinable @inline(__always)
    @_lifetime(copy arguments)
    public init(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        store: Immortal<Store>, scratch: UnsafeMutablePointer<CommandScratch>,
        into out: UnsafeMutablePointer<RESPWriter>
    ) {
        self.metadata = metadata
        self.arguments = arguments
        self.context = context
        replyStart = unsafe out.pointee.count
        unsafe outPointer = out
        storePointer = store
        unsafe scratchPointer = scratch
    }

    /// A call that is only inspected, as by `estimateEffortUs`. Its reply is discarded.
    @_lifetime(copy arguments)
    public init(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        store: Immortal<Store>, scratch: UnsafeMutablePointer<CommandScratch>
    ) {
        let dropped = unsafe scratch.pointee.discardedReplies
        unsafe dropped.pointee.removeAll()
        unsafe self.init(
            metadata, arguments, context: context, store: store, scratch: scratch, into: dropped)
    }

    // Swift 6.3 crashes on `unsafeAddress` here, in a condition such as `a && out.version == 3`.
    @inlinable var out: RESPWriter {
        @_transparent _read { yield unsafe outPointer.pointee }
        @_transparent nonmutating _modify { yield unsafe &outPointer.pointee }
    }

    @inlinable var store: Store {
        @_transparent _read { yield storePointer.value }
        @_transparent nonmutating _modify { yield unsafe &storePointer.unsafeValue }
    }

    @inlinable var scratch: CommandScratch {
        @_transparent _read { yield unsafe scratchPointer.pointee }
        @_transparent nonmutating _modify { yield unsafe &scratchPointer.pointee }
    }

    /// The same call with other arguments.
    @_lifetime(copy self, copy arguments)
    func withArguments(_ arguments: RESPArguments) -> Call {
        var other = self
        other.arguments = arguments
        return other
    }

    /// The same call in another database.
    @_lifetime(copy self)
    func inTable(_ table: TableNumber) -> Call {
        var other = self
        other.context.table = table
        return other
    }

    /// The same call for a further part of the reply. An error replaces only that part.
    @_lifetime(copy self)
    func forNextReplyPart() -> Call {
        unsafe Call(
            metadata, arguments, context: context, store: storePointer, scratch: scratchPointer,
            into: outPointer)
    }

    /// The same call, whose reply is dropped.
    @_lifetime(copy self)
    func discardingReply() -> Call {
        unsafe Call(
            metadata, arguments, context: context, store: storePointer, scratch: scratchPointer)
    }

    // MARK: Reading

    /// It is safe because each call that reads its record needs an `unsafe` mark.
    @safe public enum Lookup {
        case record(Record)
        case missing
        /// The error has been written.
        case refused
    }

    /// Names a record of the client's table. It must not outlive `key`.
    @unsafe @inlinable @inline(always)
    func makeStoreKey(_ key: RawSpan) -> Key {
        unsafe Key(context.table, key.unsafeBuffer, hasher: store.keyspace.hasher)
    }

    /// The key's record. This does not check the client's access.
    @inlinable @inline(always)
    func uncheckedRecord(_ key: RawSpan) -> Record? {
        unsafe store.keyspace.get(makeStoreKey(key), at: store.wallMs)
    }

    /// The key's record, if the client may read it.
    @inlinable @inline(__always)
    public func lookUp(_ key: RawSpan) -> Lookup {
        guard let record = unsafe uncheckedRecord(key) else {
            store.counts.misses &+= 1
            if unsafe store.readAccess(to: context.table, for: context.caller).mayDiscover(key) {
                return .missing
            }
            out.writeError(RedisError.noPermission)
            return .refused
        }
        if unsafe !store.isVisible(record, to: context.caller) {
            out.writeError(RedisError.noPermission)
            return .refused
        }
        store.counts.hits &+= 1
        // A reply that reveals a record must wait until the record is on disk.
        if store.commitPoint.waitsForDisk, unsafe record.stamp > store.commitPoint.syncedStamp {
            store.commitPoint.reveal(upTo: store.keyspace.position)
        }
        return unsafe .record(record)
    }

    /// Whether the client may read from the table at all; if not, the error has been written.
    func mayReadTable() -> Bool {
        if unsafe store.readAccess(to: context.table, for: context.caller).mayList(
            prefix: RawSpan())
        {
            return true
        }
        out.writeError(RedisError.noPermission)
        return false
    }

    /// The text of a string. Valid until the next change or the next text.
    @unsafe @inlinable @inline(__always) @_lifetime(immortal)
    func stringValue(of record: Record) -> RawSpan {
        unsafe RawSpan(unsafeBuffer: scratch.stringValue(of: record))
    }

    /// The same, and empty if there is no record.
    @unsafe @_lifetime(immortal)
    func stringValueOrEmpty(of record: Record?) -> RawSpan {
        guard let record = unsafe record else { return RawSpan() }
        return unsafe stringValue(of: record)
    }

    /// Parses an integer. nil: the error has been written.
    @inline(__always)
    func parseInteger(_ argument: RawSpan) -> Int64? { out.requireInteger(argument) }

    var noBytes: UnsafeRawBufferPointer { unsafe UnsafeRawBufferPointer(start: nil, count: 0) }

    // MARK: Writing

    /// A command for the store, on behalf of the client. It must not outlive `key`.
    @unsafe @inlinable @inline(__always)
    func makeCommand(
        _ kind: Command.Kind, _ key: RawSpan, value: Value = unsafe .none,
        expiry: Expiry = .never, condition: Condition = .none
    ) -> Command {
        let reach = unsafe store.writeAccess(to: context.table, for: context.caller).writableOwners(
            at: key, deletes: kind == .delete)
        return unsafe Command(
            kind, makeStoreKey(key), by: context.caller.author,
            writableOwners: reach, value: value, expiry: expiry, condition: condition)
    }

    /// Changes a record, announces the event, and holds the reply back until the change is durable.
    /// False: the write was refused, and the error has replaced the reply so far.
    @unsafe @inlinable @inline(__always) @discardableResult
    func write(_ command: borrowing Command, event: KeyEvent?) -> Bool {
        unsafe writeReturningOutcome(command, event: event) != nil
    }

    /// Stores `bytes` under a key, as `write` does.
    @inlinable @inline(always) @discardableResult
    func put(
        _ key: RawSpan, kind: ValueKind, bytes: RawSpan, expiry: Expiry = .never,
        event: KeyEvent?
    ) -> Bool {
        unsafe write(
            makeCommand(.put, key, value: Value(kind, bytes.unsafeBuffer), expiry: expiry),
            event: event
        )
    }

    /// Deletes a key, as `write` does.
    @discardableResult
    func delete(_ key: RawSpan, event: KeyEvent?) -> Bool {
        unsafe write(makeCommand(.delete, key), event: event)
    }

    /// `write`, for a command whose reply depends on what happened. nil: the write was refused.
    @unsafe @inlinable @inline(__always)
    func writeReturningOutcome(_ command: borrowing Command, event: KeyEvent?) -> Reply? {
        let reply = unsafe store.execute(command)
        switch reply.status {
        case .created, .updated, .deleted:
            store.commitPoint.reveal(upTo: reply.position)
            if let event {
                unsafe store.notifyKeyEvent(event, for: command.key.bytes.bytes, in: context.table)
            }
        case .missing, .conditionFailed:
            // The command may repeat one that is not on the disk yet, and its reply confirms that.
            if store.commitPoint.waitsForDisk {
                store.commitPoint.reveal(upTo: store.keyspace.position)
            }
        case .found: break
        default:
            refuseWrite(reply.status)
            return nil
        }
        return reply
    }

    /// Replaces the reply so far with the reason for a refused write.
    @inlinable @inline(__always)
    func refuseWrite(_ status: Reply.Status) {
        RedisError.replaceReply(
            from: replyStart, withRefusal: status, for: context.caller, by: &store, in: &out)
    }

    /// Announces a further event of a write, such as the deletion of a list that became empty.
    func emitEvent(_ event: KeyEvent, key: RawSpan) {
        store.notifyKeyEvent(event, for: key, in: context.table)
    }

    /// Whether the target of a write exists. A key that the client may not write counts as absent,
    /// so that the write is refused alike in both cases.
    func writableKeyExists(_ key: RawSpan) -> Bool {
        guard unsafe store.writeAccess(to: context.table, for: context.caller).mayDiscover(key)
        else {
            return false
        }
        return unsafe uncheckedRecord(key) != nil
    }

    /// Why the key at `index` can't be replaced or deleted. A command with several keys checks this
    /// before its first write.
    func refusalToReplaceKey(at index: Int) -> Reply.Status? {
        guard mayOverwrite(arguments[index]) else { return .notOwner }
        guard store.isInCluster else { return nil }
        let key = unsafe makeStoreKey(arguments[index])
        return unsafe store.bypassesMajority(writing: key) ? .needsMajority : nil
    }

    public func mayOverwrite(_ key: RawSpan) -> Bool {
        let access = store.writeAccess(to: context.table, for: context.caller)
        guard unsafe access.writableOwners(at: key) != .nothing else { return false }
        guard let record = unsafe uncheckedRecord(key) else { return true }
        return unsafe access.permits(record)
    }
}
