import Buffers
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Most scripts are short. If their keys are on the connection's shard, nothing can come between
/// their commands, so they run like a local MULTI: without locks and messages. A script that needs
/// more time or another shard takes its locks at that moment, and continues as a transaction.
enum DirectScripts {
    /// The most arguments in a directly run script command. Each key that the script uses is
    /// compared with each declared key.
    private static var directArgumentsMax: Int { 64 }

    /// Runs a script without locks. False: nothing has run, and the script needs a transaction from
    /// the start.
    @inline(never)
    static func runWithoutLocks(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        guard allowsDirectRun(session, arguments, on: &shard) else { return false }
        var context = shard[.redis].sessions[session].context
        let needsAllLocks = !shard[.redis].scripts.locksOnlyDeclaredKeys(
            metadata.command, arguments, isAlone: true)
        if needsAllLocks
            ? shard.shardCount > 1
            : Dispatch.route(of: metadata, arguments: arguments, context: context, on: &shard)
                != .here
        {
            return false
        }
        if shard.hasLocks,
            needsAllLocks
                || CommandLocks.mustWait(metadata, arguments, context: context, on: &shard)
        {
            return false
        }
        guard let reservedBytes = shard.store.reserveEndRecord() else { return false }
        context.transaction = shard.store.transactions.nextID()
        let isAdmin = shard[.redis].sessions[session].mayAdminister(
            hasAdmin: shard.settings.hasAdmin)
        guard
            case .success(let run) = ScriptRun.begin(
                metadata.command, arguments, context: context, mayAdminister: isAdmin, on: &shard)
        else {
            shard.store.releaseJournalSpace(reservedBytes)
            return false
        }
        shard.store.transactions.enter(context.transaction)
        let event = run.runLocalCommands(
            of: metadata, arguments, needsAllLocks: needsAllLocks, on: &shard)
        shard[.redis].out.version = context.version
        if event == .ended, unsafe run.machine.replyBytes.count <= ReplyMemory.copiedBytesMax {
            shard.store.releaseJournalSpace(reservedBytes)
            shard.store.endAtomicWrites()
            // A write to a strong table is durable only once the end record is synced.
            if shard.store.commitPoint.waitsForDisk { shard.store.holdRepliesUntilSynced() }
            unsafe shard[.redis].out.writeEncodedReply(run.machine.replyBytes.bytes)
            shard[.redis].scripts.release(run.machine)
            Blocking.serveBlockedClients(on: &shard)
        } else {
            run.handOver(at: event)
            let queue = CommandQueue(metadata, context: context, arguments: arguments)
            let lockSet =
                needsAllLocks
                ? KeyLocks.LockSet(isAll: true)
                : CommandLocks.lockSet(metadata, arguments, context: context, on: shard)
            run.continueWithLocks(
                for: connection, queue: queue, lockSet: lockSet, reservedBytes: reservedBytes,
                on: &shard)
        }
        shard.endShareIfTimeIsUp(connection)
        return true
    }

    /// Whether a script may run without locks. It must be able to become a transaction at any
    /// moment, and neither MONITOR nor CLIENT TRACKING may be watching it.
    private static func allowsDirectRun(
        _ session: RESPSessionID, _ arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        guard arguments.count <= directArgumentsMax,
            arguments.packedBytes <= ReplyMemory.inlineBytesMax,
            shard.replySlots.hasFreeSlots(.request), !shard.store.commitPoint.waitsForDisk,
            !shard[.redis].scripts.hasOverdueScript,
            !shard.transactions.blocksLongWriters
        else { return false }
        return shard[.redis].sessions[session].tracking == nil
            && !shard[.redis].shared.hooks.contains(.monitors)
    }
}

extension ScriptRun {
    /// Runs the script until it ends, or until the first event that only a transaction can handle.
    fileprivate func runLocalCommands(
        of metadata: CommandMetadata, _ arguments: RESPArguments, needsAllLocks: Bool,
        on shard: inout Shard
    ) -> ScriptMachine.Event {
        let table = context.table
        var event = start(sliceNs: ScriptLimits.directNs)
        while event == .callsCommand {
            switch verdictOnCall(on: &shard) {
            case .reply(let reply): event = machine.resume(reply: reply)
            case .command(let called):
                let call = unsafe machine.arguments
                guard isShortAndLocal(called, call, on: &shard) else {
                    return event
                }
                if !needsAllLocks {
                    let isDeclared = called.keyIndices(in: call).allSatisfy { key in
                        metadata.keyIndices(in: arguments).contains {
                            arguments[$0].equals(call[key])
                        }
                    }
                    guard isDeclared, context.table == table,
                        !called.command.writesUnnamedRecords
                    else { return event }
                }
                event = executeAndResume(called, call, on: &shard)
            }
        }
        return event
    }

    private func isShortAndLocal(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        guard metadata.hasKeys, !metadata.flags.contains(.pubsub) else {
            return metadata.command == .time
        }
        if shard.store.isInCluster,
            StrongUse.of(metadata, arguments, context: context, on: &shard)
                != .none
        {
            return false
        }
        guard !KeyBatches.needsBatches(metadata, arguments),
            Dispatch.route(of: metadata, arguments: arguments, context: context, on: &shard)
                == .here
        else {
            return false
        }
        return !LongCommands.isLong(metadata, arguments, context: context, on: &shard)
    }

    /// Executes the script's command and resumes the script. The script reads the reply in place,
    /// after the client's replies in the output buffer.
    private func executeAndResume(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, on shard: inout Shard
    ) -> ScriptMachine.Event {
        let state = unsafe shard.stateAddress(of: .redis)
        let context = callContext
        if metadata.flags.contains(.write) { recordWrite() }
        let start = shard[.redis].out.count
        defer { shard[.redis].out.rewind(to: start) }
        shard[.redis].out.version = context.version
        unsafe Execution.execute(
            metadata, arguments, context: context, into: &state.pointee.out, on: &shard)
        let reply = unsafe shard[.redis].out.written.bytes.extracting(droppingFirst: start)
        let parts = LongReplies.referencedParts(of: shard[.redis].out, from: start)
        if parts.isEmpty { return machine.resume(replyBytes: reply) }
        let whole = LongText(Array(reply), parts).flattened(
            heldBy: shard.makeMemoryReservation(for: context.caller),
            isNeeded: metadata.flags.contains(.write))
        if whole == nil { shard.replyMemory.signalMemoryPressure() }
        return machine.resume(reply: whole ?? RESPText.outOfClientMemory)
    }

    /// Makes a transaction of a direct run. This must not fail, because the script may have
    /// written. Its keys were free when it began, and no other request has run since.
    fileprivate func continueWithLocks(
        for connection: Connection, queue: CommandQueue,
        lockSet: KeyLocks.LockSet, reservedBytes: Int, on shard: inout Shard
    ) {
        shard.store.transactions.markUncommitted()
        let range = shard.store.transactions.leave()
        if !lockSet.isEmpty { shard.transactions.locks.lock(lockSet, for: range.transaction) }
        Sessions.flushReplies(connection, on: &shard)
        shard.store.commitPoint.takeRevealed()
        var ticket = PendingReplies.noTicket
        if connection.state == .open, let slot = shard.reserveReplySlot(orDisconnect: connection) {
            ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        }
        let transaction = RESPTransaction(
            .single, id: range.transaction, of: context.caller, queue: queue, ticket: ticket,
            isMuted: shard[.redis].sessions.isMuted(connection), reservedBytes: reservedBytes,
            heldReplies: shard.makeMemoryReservation(for: context.caller))
        transaction.takeOver(self, holding: lockSet, last: range.last, on: &shard)
    }
}
