import Buffers
import Machine
import Storage

/// What a shard does between turns: it sleeps, and gives unused memory back.
extension Shard {
    /// An idle shard pauses for this long before it goes on with postponed work.
    private static let postponedMs: UInt64 = 1
    /// Buffers and blocks released to the kernel in one turn: a system call and a few pages each.
    private static let releasedPerTurnMax = 64

    /// Returns how long the driver may wait; nil: until something arrives.
    @inline(always)
    mutating func prepareToSleep() -> UInt64? {
        let sleepMs = sleepTimeoutMs()
        metrics.checks.longestSleepMs = max(metrics.checks.longestSleepMs, sleepMs ?? .max)
        return sleepMs
    }

    /// Checks the doorbell once more after it has announced that the shard sleeps, so that no message
    /// is missed.
    private mutating func sleepTimeoutMs() -> UInt64? {
        if transport.dirty.count > 0 || hasUnpublishedMail() || transport.awaitingFrames.count > 0 {
            return 0
        }
        // Do not spin while a mailbox is full: the shard that must empty it may need this processor.
        let hasInput = transport.runnable.count > 0
        if hasInput, !transport.pool.isExhausted, !mail.awaitsMailCapacity { return 0 }
        let serverMs = min(
            streamServer.nextWorkDueMs(on: &self), commandServer?.nextWorkDueMs(on: &self) ?? .max)
        if serverMs == 0 || store.hasChangedKeys { return 0 }
        if store.upkeep.hasWork || (hasSnapshotWork && hasRunnableSnapshotWork) { return 0 }
        var wakeMs = earlier(transportDueMs, store.nextDueMs)
        if !mail.postponed.isEmpty { wakeMs = earlier(wakeMs, turn.nowMs + Self.postponedMs) }
        wakeMs = earlier(wakeMs, clusterDueMs)
        if hasMailBacklog() || mail.awaitsMailCapacity { requestRetryTurn() }
        if mail.waits.hasRetries { detectRetryEvents() }
        let stepMs = min(serverMs, mail.waits.dueMs)
        if stepMs != .max { wakeMs = earlier(wakeMs, stepMs) }
        wakeMs = earlier(wakeMs, earlier(accounts.nextDueMs, metrics.checks.wakeMs))
        var timeout = wakeMs.map { $0 > turn.nowMs ? $0 - turn.nowMs : 0 }
        if scheduling.isActive { timeout = earlier(timeout, msUntilScheduledWork()) }
        guard shardCount > 1 else { return timeout }
        mail.doorbell.markAsleep()
        return mail.doorbell.hasRung ? 0 : timeout
    }

    /// Releases memory to the kernel that was not used for a second, as after a burst of
    /// connections.
    mutating func releaseUnusedMemory(hasSpareFrames: Bool) {
        if !replyMemory.texts.isEmpty, turn.nowMs >= replyMemory.texts.dueMs {
            replyMemory.texts.dropUnused(nowMs: turn.nowMs)
        }
        guard let due = transport.memoryRelease.dueMs else {
            if hasSpareFrames || hasReleasableMemory {
                transport.memoryRelease.didFindUnusedMemory(atMs: turn.nowMs)
            }
            return
        }
        guard turn.nowMs >= due else { return }
        let buffersLeft = transport.driver.releaseUnusedMemory(limit: Self.releasedPerTurnMax)
        let blocksLeft = transport.pool.releaseUnusedMemory(limit: Self.releasedPerTurnMax)
        let framesLeft = streamServer.releaseSpareFrames(
            limit: Self.releasedPerTurnMax * 4, on: &self)
        if buffersLeft || blocksLeft || framesLeft {
            return transport.memoryRelease.continueSoon(afterMs: turn.nowMs)
        }
        let hasMore = hasReleasableMemory || streamServer.hasSpareMemory(in: states)
        if transport.memoryRelease.finish(atMs: turn.nowMs, hasMore: hasMore) { Memory.trimHeap() }
    }

    private var hasReleasableMemory: Bool {
        transport.driver.hasUnusedMemory || transport.pool.hasUnusedMemory
    }
}
