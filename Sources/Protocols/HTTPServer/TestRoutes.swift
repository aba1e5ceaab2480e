import Buffers
import Glibc
import HTTPAPI
import HookDelivery
import Machine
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

    static func routeTest(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        if request.path.equals("/_test/bytes") {
            return replyFiller(connection, shape, count: number(request, "n"), on: &shard)
        }
        if request.path.equals("/_test/stream") {
            return replyStream(connection, shape, count: number(request, "n"), on: &shard)
        }
        if request.path.equals("/_test/echo") {
            return replyEcho(connection, request, shape, on: &shard)
        }
        if request.path.equals("/_test/shard") {
            let body = JSONText(["shard": shard.shardIndex]).bytes
            return connection.reply(
                shape, .ok, contentType: "application/json", body.bytes, on: &shard)
        }
        if request.path.equals("/_test/damage") {
            return damage(connection, request, shape, on: &shard)
        }
        if request.path.equals("/_test/compute") {
            let endNs = Clock.threadCPUTimeNs() + number(request, "ms") * 1_000_000
            while Clock.threadCPUTimeNs() < endNs {}
            return replyFiller(connection, shape, count: 0, on: &shard)
        }
        if request.path.equals("/_test/leak") {
            let count = Int(number(request, "n")) / 1024
            leaked.withLock { $0 = (0..<count).map { _ in Array(repeating: 1, count: 1024) } }
            return replyFiller(connection, shape, count: 0, on: &shard)
        }
        if request.path.equals("/_test/unbalance") {
            shard.clientMemory.forceAcquire(max(1, Int(number(request, "n"))), for: .backend)
            return replyFiller(connection, shape, count: 0, on: &shard)
        }
        if request.path.equals("/_test/clock") {
            return advanceClock(connection, shape, ms: number(request, "ms"), on: &shard)
        }
        if request.path.equals("/_test/counts") {
            return replyCounts(connection, shape, on: &shard)
        }
        if request.path.equals("/_test/overrun") {
            let beyond = unsafe request.bytes[request.bytes.count]
            return replyFiller(connection, shape, count: UInt64(beyond), on: &shard)
        }
        if request.path.equals("/_test/crash") { Glibc.abort() }
        if Router.serveByPathHandler(connection, request, shape, on: &shard) { return }
        connection.replyError(shape, .notFound, "There is no such test route", on: &shard)
    }

    private static func advanceClock(
        _ connection: Connection, _ shape: ReplyFormat, ms: UInt64, on shard: inout Shard
    ) {
        guard !shard.store.isInCluster else {
            return connection.replyError(
                shape, .conflict, "A cluster keeps the real time", on: &shard)
        }
        guard Clock.testOffsetNs / 1_000_000 + ms <= Configuration.testClockMsMax else {
            return connection.replyError(
                shape, .badRequest, "The clock cannot move that far", on: &shard)
        }
        Clock.advanceForTest(ms: ms)
        shard.nodeState.wakeAllShards()
        shard.nodeState.hooks.wakeSenderIfStarted()
        Signals.wakeMainThread()
        replyNumbers(
            connection, shape,
            ["ahead_ms": Clock.testOffsetNs / 1_000_000, "now_ms": Clock.wallMs()],
            on: &shard)
    }

    private static func replyCounts(
        _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        let neverMs = UInt64(Int32.max)
        let shardSleepMs = min(shard.takeLongestSleepMs(), neverMs)
        replyNumbers(
            connection, shape,
            [
                "heap_bytes": UInt64(Memory.heapBytesInUse()),
                "rendered_bytes": UInt64(RecordText.renderedBytes),
                "shard_sleep_ms": shardSleepMs,
                "main_sleep_ms": min(problems.takeLongestSleepMs(), neverMs),
            ], on: &shard)
    }

    private static func replyNumbers(
        _ connection: Connection, _ shape: ReplyFormat, _ numbers: KeyValuePairs<String, UInt64>,
        on shard: inout Shard
    ) {
        let body = JSONText(fields: numbers.map { (Array($0.utf8), JSONText(value: $1)) }).bytes
        connection.replyJSON(shape, body.bytes, on: &shard)
    }

    /// Damages the key `n` of the table `audited` on this node alone.
    private static func damage(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        let key = Array("\(number(request, "n"))".utf8)
        let drops = number(request, "drop") == 1
        let table = "audited".withBytes { shard.store.table($0, adding: false) }
        guard let table else {
            return connection.replyError(shape, .notFound, "There is no such table", on: &shard)
        }
        let target = shard.store.shard(of: key.bytes, in: table)
        shard.run(onShard: target) {
            $0.corruptRecordForTest(RecordName(table: table, key: key), drops: drops)
        }
        replyFiller(connection, shape, count: 0, on: &shard)
    }

    private static func replyFiller(
        _ connection: Connection, _ shape: ReplyFormat, count asked: UInt64, on shard: inout Shard
    ) {
        let count = min(asked, 8 << 20)
        var writer = unsafe connection.beginReply(shape, .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "text/plain", into: &writer)
        HTTPReplyHead.writeFramingField(.length(count), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if shape.contains(.headOnly) { return }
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
        _ connection: Connection, _ shape: ReplyFormat, count: UInt64, on shard: inout Shard
    ) {
        let isFramed = !shape.contains(.version10)
        if !isFramed { connection.flags.formUnion([.unframed, .closeAfterReply]) }
        var writer = unsafe connection.beginReply(
            isFramed ? shape : shape.union(.closes), .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "text/plain", into: &writer)
        if isFramed { HTTPReplyHead.writeFramingField(.chunked, into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if shape.contains(.headOnly) { return }
        connection.phase = .streaming
        connection.stream = .filler(count)
        Requests.produce(connection, on: &shard)
    }

    private static func replyEcho(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        var writer = unsafe connection.beginReply(shape, .ok, on: &shard)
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
            let room = writer.remaining - HTTPChunkWriter.overheadMax
            let size = min(Int(min(left, UInt64(room))), filler.utf8CodeUnitCount)
            if isFramed { HTTPChunkWriter.writeChunkHead(size, into: &writer) }
            writer.write(filler.bytes.extracting(first: size))
            if isFramed { HTTPChunkWriter.writeChunkEnd(into: &writer) }
            shard.commitOutput(connection, from: writer)
            left -= UInt64(size)
        }
        connection.stream = .filler(left)
    }

    /// The number that the query gives for a name, or 0.
    private static func number(_ request: borrowing Request, _ name: StaticString) -> UInt64 {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            guard all.slice(item.name).equals(name) else { continue }
            var value: UInt64 = 0
            let digits = all.slice(item.value)
            for place in 0..<min(digits.byteCount, 18) {
                let digit = digits[place] &- 0x30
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
