import Glibc
package import Machine
package import Options

/// The memory that shards take for themselves, and how many of them a machine can afford. A
/// container often has little memory, and all cores of its host.
package enum ShardMemory {
    /// A shard's stack, caches of tokens, and buffers of the journal.
    private static let baseBytes = 4 << 20
    /// By default the shards take at most this part of the machine.
    private static let defaultDivisor = 16
    /// By default each shard has this much for records, so that a value of 8 MiB fits.
    private static let defaultRecordBytesMin = 16 << 20

    /// Each shard has a mailbox to every other one, and traffic makes all of it resident.
    static func overheadBytes(shards: Int) -> Int {
        shards * (baseBytes + (shards - 1) * Mailbox.capacityDefault)
    }

    /// What the shards leave of the machine; nil: its memory is not known.
    package static func bytesLeftOnMachine(shards: Int) -> Int? {
        Memory.availableBytes().map { max(0, $0 - overheadBytes(shards: shards)) }
    }

    /// The value of `--shards`, or its default.
    package static func shardCount(_ configuration: Configuration) throws(SystemError) -> Int {
        let machine = Memory.availableBytes() ?? .max
        guard let requested = configuration.shards else {
            let byRecords = (configuration.memoryBytesMax ?? .max) / defaultRecordBytesMin
            return affordableShardCount(
                upTo: min(CPU.availableCount(), byRecords), in: machine / defaultDivisor)
        }
        // A limit that is not given shrinks by itself. One that is given may exceed the machine.
        let promised = (configuration.memoryBytesMax ?? 0) + (configuration.clientBytesMax ?? 0)
        let fitting = affordableShardCount(
            upTo: requested, in: max((machine - promised) / 2, machine / 8))
        guard fitting == requested else {
            throw SystemError(
                "--shards \(requested)", ENOMEM,
                hint:
                    "they need \(overheadBytes(shards: requested) >> 20) MiB for themselves, and the machine "
                    + "has \(machine >> 20) MiB: use --shards \(fitting) or fewer")
        }
        return requested
    }

    private static func affordableShardCount(upTo limit: Int, in budgetBytes: Int) -> Int {
        (1...max(1, limit)).last { overheadBytes(shards: $0) <= budgetBytes } ?? 1
    }
}
