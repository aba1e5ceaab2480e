import Glibc
package import Machine
package import Options

/// The memory that shards take for themselves, and how many of them a machine can afford. A
/// container often has little memory, and all cores of its host.
package enum ShardMemory {
    /// A shard's stack, caches of tokens, and buffers of the journal.
    private static let baseBytes = 4 << 20
    /// By default the shards take at most this part of the machine.
    private static let defaultPart = 16
    /// By default each shard has this much for records, so that a value of 8 MiB fits.
    private static let defaultRecordBytesMin = 16 << 20

    /// Each shard has a mailbox to every other one, and traffic makes all of it resident.
    static func bytes(shards: Int) -> Int {
        shards * (baseBytes + (shards - 1) * Mailbox.capacityDefault)
    }

    /// What the shards leave of the machine; nil: its memory is not known.
    package static func bytesLeft(shards: Int) -> Int? {
        Memory.availableBytes().map { max(0, $0 - bytes(shards: shards)) }
    }

    /// The value of `--shards`, or its default.
    package static func shardCount(_ configuration: Configuration) throws(SystemError) -> Int {
        let machine = Memory.availableBytes() ?? .max
        guard let asked = configuration.shards else {
            let byRecords = (configuration.memoryBytesMax ?? .max) / defaultRecordBytesMin
            return count(upTo: min(CPU.availableCount(), byRecords), in: machine / defaultPart)
        }
        // A limit that is not given shrinks by itself. One that is given may exceed the machine.
        let promised = (configuration.memoryBytesMax ?? 0) + (configuration.clientBytesMax ?? 0)
        let fitting = count(upTo: asked, in: max((machine - promised) / 2, machine / 8))
        guard fitting == asked else {
            throw SystemError(
                "--shards \(asked)", ENOMEM,
                hint: "they need \(bytes(shards: asked) >> 20) MiB for themselves, and the machine "
                    + "has \(machine >> 20) MiB: use --shards \(fitting) or fewer")
        }
        return asked
    }

    private static func count(upTo most: Int, in budgetBytes: Int) -> Int {
        (1...max(1, most)).last { bytes(shards: $0) <= budgetBytes } ?? 1
    }
}
