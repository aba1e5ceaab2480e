import Buffers
import Glibc
import HTTPAPI
import HookDelivery
import Keyspace
import Machine
import Monitoring
import Options
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// Routes for the project's own tests: replies of any size, streams, echoes, a crash. They exist
/// only under `--test-routes`, below a path that no table can have.
enum TestRoutes {
    /// Memory that no account counts.
    private static let leaked = Guarded([[UInt8]]())

    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        let number = queryNumber(in: request, named: "n")
        var fillerCount: UInt64 = 0
        switch String(decoding: request.path).dropFirst("/_test/".count) {
        case "bytes": fillerCount = number
        case "stream": return replyStream(connection, format, count: number, on: &shard)
        case "echo": return replyEcho(connection, request: request, format: format, on: &shard)
        case "shard":
            let body = JSONText(["shard": shard.shardIndex]).bytes
            return connection.replyJSON(format, body.bytes, on: &shard)
        case "damage":
            // Damages the key `n` of the table `audited` on this node alone, or a `page` of
            // the log there.
            guard let table = "audited".withBytes({ shard.store.table($0, adding: false) }) else {
                return connection.replyError(
                    format, .notFound, message: "There is no such table", on: &shard)
            }
            let key = Array("\(number)".utf8)
            let drops = queryNumber(in: request, named: "drop") == 1
            let page = queryNumber(in: request, named: "page")
            shard.run(onShard: shard.store.shard(of: key.bytes, in: table)) {
                let name = RecordName(table: table, key: key)
                let damaged = $0.store.nameForTest(ofPage: page, ofLog: name) ?? name
                $0.corruptRecordForTest(damaged, drops: drops)
            }
        case "compute":
            let endNs = Clock.threadCPUTimeNs() + queryNumber(in: request, named: "ms") * 1_000_000
            while Clock.threadCPUTimeNs() < endNs {}
        case "leak": leak(bytes: number, more: queryNumber(in: request, named: "more"))
        case "unbalance": shard.clientMemory.forceAcquire(max(1, Int(number)), for: .backend)
        case "clock":
            return advanceClock(
                connection, format, ms: queryNumber(in: request, named: "ms"), on: &shard)
        case "counts":
            let sleepMs = shard.takeLongestSleepMs()
            let body = debugCounters(
                of: shard.nodeState, owners: shard.store.owners, shardSleepMs: sleepMs)
            return connection.replyJSON(format, body.bytes, on: &shard)
        case "stored":
            let body = storedBytes(in: &shard.store)
            return connection.replyJSON(format, body.bytes, on: &shard)
        case "overrun": fillerCount = unsafe UInt64(request.bytes[request.bytes.count])
        case "crash": Glibc.abort()
        default:
            let isServed = FeatureRouter.serveRouteOrFallback(
                connection, request: request, format: format, on: &shard)
            if isServed { return }
            return connection.replyError(
                format, .notFound, message: "There is no such test route", on: &shard)
        }
        replyFiller(connection, format, count: fillerCount, on: &shard)
    }

    /// Leaks `more` than before. Without that, the whole leak has `bytes`.
    private static func leak(bytes: UInt64, more: UInt64) {
        leaked.withLock { blocks in
            if more == 0 { blocks = [] }
            blocks += (0..<(bytes + more) / 1024).map { _ in Array(repeating: 1, count: 1024) }
        }
    }

    private static func advanceClock(
        _ connection: Connection, _ format: ReplyFormat, ms: UInt64, on shard: inout Shard
    ) {
        guard !shard.store.isInCluster else {
            return connection.replyError(
                format, .conflict, message: "A cluster keeps the real time", on: &shard)
        }
        guard Clock.testOffsetNs / 1_000_000 + ms <= Configuration.testClockMsMax else {
            return connection.replyError(
                format, .badRequest, message: "The clock cannot move that far", on: &shard)
        }
        Clock.advanceForTest(ms: ms)
        shard.nodeState.wakeAllShards()
        shard.nodeState.hooks.wakeSenderIfStarted()
        Signals.wakeMainThread()
        let body = json(["ahead_ms": Clock.testOffsetNs / 1_000_000, "now_ms": Clock.wallMs()])
        connection.replyJSON(format, body.bytes, on: &shard)
    }

    private static func debugCounters(
        of node: borrowing NodeState, owners: OwnerNumbers, shardSleepMs: UInt64
    ) -> [UInt8] {
        let neverMs = UInt64(Int32.max)
        let sessionBytes = node.metrics.reduce(0) { $0 + $1.counters.sessionBytes }
        return json([
            "heap_bytes": UInt64(Memory.heapBytesInUse()),
            "charged_bytes": sessionBytes + UInt64(node.clientMemory.heldBytes),
            "rendered_bytes": UInt64(RecordText.renderedBytes),
            "users": UInt64(owners.count),
            "user_rounds": UInt64(owners.round),
            "shard_sleep_ms": min(shardSleepMs, neverMs),
            "main_sleep_ms": min(problems.takeLongestSleepMs(), neverMs),
        ])
    }

    /// The bytes that each owner's records take on the connection's shard.
    private static func storedBytes(in store: inout Store) -> [UInt8] {
        var fields: [([UInt8], JSONText)] = []
        for (owner, amount) in store.keyspace.measureUsage() {
            let name = Array(store.owners.name(of: owner.rawValue))
            fields.append((name, JSONText(value: UInt64(amount.bytes))))
        }
        return JSONText(fields: fields).bytes
    }

    private static func json(_ numbers: KeyValuePairs<String, UInt64>) -> [UInt8] {
        JSONText(fields: numbers.map { (Array($0.utf8), JSONText(value: $1)) }).bytes
    }

    private static func replyFiller(
        _ connection: Connection, _ format: ReplyFormat, count requested: UInt64,
        on shard: inout Shard
    ) {
        let count = min(requested, 8 << 20)
        var writer = unsafe connection.beginReply(format, .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "text/plain", into: &writer)
        HTTPReplyHead.writeFramingField(.length(count), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if format.contains(.headOnly) { return }
        // Without free blocks, each short piece would be allocated, and never refused.
        let piece = [UInt8](
            repeating: UInt8(ascii: "x"), count: min(Int(count), BlockPool.blockBytes))
        var left = Int(count)
        while left > 0 {
            let size = min(left, piece.count)
            let bytes = piece.bytes.extracting(first: size)
            guard shard.appendOutput(connection, bytes) else { return shard.close(connection) }
            left -= size
        }
    }

    private static func replyStream(
        _ connection: Connection, _ format: ReplyFormat, count: UInt64, on shard: inout Shard
    ) {
        var writer = unsafe connection.beginProducedReply(format, as: "text/plain", on: &shard)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if format.contains(.headOnly) { return }
        connection.phase = .streaming
        connection.stream = .filler(count)
        HTTPConversation.produceOutput(for: connection, on: &shard)
    }

    private static func replyEcho(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        var writer = unsafe connection.beginReply(format, .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "application/octet-stream", into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(request.bodySpan.count)), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        guard shard.appendOutput(connection, request.bodySpan) else {
            return shard.close(connection)
        }
    }

    static func produceFiller(_ connection: Connection, on shard: inout Shard) {
        guard case .filler(var left) = connection.stream else { return }
        while connection.blockCount < ShardSettings.streamBlocksMax {
            guard shard.hasReplyCapacity(connection) else {
                connection.stream = .filler(left)
                return shard.makeRunnable(connection)
            }
            let isFramed = !connection.flags.contains(.unframed)
            if left == 0 {
                connection.stream = .none
                connection.phase = .head
                guard isFramed else { return }
                var writer = unsafe shard.outputWriter(for: connection)
                HTTPChunkWriter.writeLastChunk(into: &writer)
                return shard.commitOutput(connection, from: writer)
            }
            var writer = unsafe shard.outputWriter(for: connection)
            let space = writer.remaining - HTTPChunkWriter.overheadMax
            let size = min(Int(min(left, UInt64(space))), filler.utf8CodeUnitCount)
            if isFramed { HTTPChunkWriter.writeChunkHead(size, into: &writer) }
            writer.write(filler.bytes.extracting(first: size))
            if isFramed { HTTPChunkWriter.writeChunkEnd(into: &writer) }
            shard.commitOutput(connection, from: writer)
            left -= UInt64(size)
        }
        connection.stream = .filler(left)
    }

    /// The number that the query gives for a name, or 0.
    private static func queryNumber(in request: borrowing Request, named name: StaticString)
        -> UInt64
    {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            guard all.slice(item.name).equals(name) else { continue }
            var value: UInt64 = 0
            let digits = all.slice(item.value)
            for index in 0..<min(digits.byteCount, 18) {
                let digit = digits[index] &- 0x30
                guard digit < 10 else { return 0 }
                value = value * 10 + UInt64(digit)
            }
            return value
        }
        return 0
    }

    private static var filler: StaticString {
        "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx"
    }
}
