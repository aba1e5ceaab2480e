import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The connections of a shard that have sent MONITOR, and the lines that they get.
struct Monitors {
    private(set) var connections: Set<UInt32> = []

    /// False: it is a monitor already.
    mutating func add(_ connection: UInt32) -> Bool { connections.insert(connection).inserted }

    /// False: it was no monitor.
    mutating func remove(_ connection: UInt32) -> Bool { connections.remove(connection) != nil }

    static func showToMonitors(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        from sender: String, on shard: inout Shard
    ) {
        let micros = "\(shard.turn.wallMs % 1000)000"
        let zeros = String(repeating: "0", count: 6 - micros.count)
        var text = "+\(shard.turn.wallMs / 1000).\(zeros)\(micros) "
        text += "[\(shard.store.selectArgument(of: context.table) ?? "0") \(sender)]"
        var bytes = Array(text.utf8)
        for argument in SlowLog.withoutSecrets(metadata, arguments) {
            bytes += Array(" \"".utf8)
            for byte in argument { append(byte, quotedTo: &bytes) }
            bytes.append(UInt8(ascii: "\""))
        }
        bytes += [0x0D, 0x0A]
        var context = context
        context.transaction = 0
        context.step = .monitor
        CommandMail.announce([Array("monitor".utf8), bytes], context: context, on: &shard)
    }

    private static func append(_ byte: UInt8, quotedTo bytes: inout [UInt8]) {
        switch byte {
        case UInt8(ascii: "\""), UInt8(ascii: "\\"): bytes += [UInt8(ascii: "\\"), byte]
        case 0x0A: bytes += Array("\\n".utf8)
        case 0x0D: bytes += Array("\\r".utf8)
        case 0x09: bytes += Array("\\t".utf8)
        case 0x20...0x7E: bytes.append(byte)
        default:
            let digits = String(byte, radix: 16)
            bytes += Array(("\\x" + (digits.count < 2 ? "0" : "") + digits).utf8)
        }
    }

    /// An admin sees every command. Without an `ADMIN_PASSWORD` a connection that has not logged in
    /// may send MONITOR. It sees only the commands of other anonymous connections, because users'
    /// commands contain their private data.
    static func deliverToMonitors(
        _ arguments: RESPArguments, _ context: RESPContext, on shard: inout Shard
    ) {
        var push = Push()
        for number in shard[.redis].monitors.connections {
            let connection = shard.transport.connection(number)
            guard let session = connection.resp else { continue }
            let caller = shard[.redis].sessions[session].context.caller
            guard caller.mayAdminister || caller.principal == context.caller.principal else {
                continue
            }
            push.send(to: connection, on: &shard) { $0.writeRaw(arguments[1]) }
        }
    }
}
