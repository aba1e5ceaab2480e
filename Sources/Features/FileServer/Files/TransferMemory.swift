import Buffers
import Files
import Pools
import ShardRuntime

/// The client memory of one upload, download or listing. It is reserved when the transfer is
/// admitted, within its tenant's share, and stays so until the last piece has left the output.
/// Pieces grow with the bytes that have moved: a fast transfer needs few system calls, and a stalled
/// one holds little.
final class TransferMemory {
    private let memory: ClientMemory
    private let own: HeldBytes
    /// No transfer needs larger pieces, so they grow only while most client memory is free.
    private let growth: HeldBytes
    private var pieceBytes: Int
    /// Reserved bytes that have become pieces. `SharedBytes` counts those itself.
    private var madeBytes = 0

    private init(size: Int?, for tenant: Tenant, in memory: ClientMemory) {
        self.memory = memory
        pieceBytes = max(1, min(size ?? .max, 64 << 10))
        own = HeldBytes(countedIn: memory, keptBy: tenant)
        growth = HeldBytes(countedIn: memory, for: tenant)
    }

    deinit { memory.holdBuffer(madeBytes) }

    /// Reserves further bytes, or returns the refusal.
    func reserveOrRefuse(_ bytes: Int) -> FileFailure? {
        if bytes == 0 || own.tryGrow(by: bytes, isIndivisible: true) { return nil }
        let overShare = "Your transfers use your whole share of --client-memory: try again later"
        return .unavailable(own.isOverShare ? overShare : "\(Outcome.outOfClientMemory)")
    }

    func pieceSize(after transferredBytes: Int) -> Int {
        let size =
            transferredBytes < 1 << 20 ? 0 : transferredBytes < 16 << 20 ? 128 << 10 : 1 << 20
        guard size > pieceBytes, memory.hasCapacity(for: max(16 * size, memory.bytesMax / 4 * 3))
        else {
            return pieceBytes
        }
        if growth.tryGrow(by: 2 * (size - pieceBytes)) { pieceBytes = size }
        return pieceBytes
    }

    func makePiece(_ size: Int) -> SharedBytes {
        let bytes = UnsafeMutableRawBufferPointer.allocate(byteCount: size, alignment: 64)
        let piece = unsafe SharedBytes(taking: UnsafeRawBufferPointer(bytes), countedIn: memory)
        let covered = min(size, 2 * pieceBytes - madeBytes)
        memory.releaseBuffer(covered)
        madeBytes += covered
        piece.source = self
        return piece
    }

    /// Reserves two pieces, and `extra` bytes for the path and other state. nil: `then` will get
    /// the failure.
    static func reserve<Value>(
        forSize size: Int?, extra: Int = 4096, for tenant: Tenant,
        then: @escaping FileCompletion<Value>, on shard: inout Shard
    ) -> TransferMemory? {
        let memory = TransferMemory(size: size, for: tenant, in: shard.clientMemory)
        shard.replyMemory.dropUnusedTexts(for: 2 * memory.pieceBytes + extra)
        guard let refusal = memory.reserveOrRefuse(2 * memory.pieceBytes + extra) else {
            return memory
        }
        if !memory.own.isOverShare { shard.replyMemory.signalMemoryPressure() }
        shard.inbox.makeCallback { (shard, _: Void) in then(&shard, .failure(refusal)) }(())
        return nil
    }
}
