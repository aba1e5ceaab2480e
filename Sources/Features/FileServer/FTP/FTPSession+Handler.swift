import Pools
import Safety
import ShardRuntime

/// A session handles its control connection, and its passive listener or its data connection.
extension FTPSession: ConnectionHandler {
    var keepsInputMemory: Bool { true }

    func consumeInput(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard) -> Int {
        guard !isOver else { return bytes.count }
        if connection.number == control { return readCommand(connection, bytes, on: &shard) }
        if connection.number == data?.connection { return receiveUploadData(connection, bytes) }
        return bytes.count
    }

    func updateDeadline(of connection: Connection, on shard: inout Shard) {
        guard !isOver else { return }
        if connection.number == control { return updateControlDeadline(connection, on: &shard) }
        if connection.number == data?.connection { continueTransfer(on: &shard) }
    }

    func handleTimeout(of connection: Connection, on shard: inout Shard) {
        guard !isOver else { return shard.close(connection) }
        if connection.number == control { return handleControlTimeout(connection, on: &shard) }
        if connection.number == data?.connection {
            return handleDataTimeout(connection, on: &shard)
        }
        shard.close(connection)
    }

    func drain(_ connection: Connection, on shard: inout Shard) {
        if !isOver, connection.number == control { updateControlDeadline(connection, on: &shard) }
    }

    func loginWasRevoked(on shard: inout Shard) { end(because: .revoked, on: &shard) }

    func describeClient(of connection: Connection) -> ClientDescription {
        let name = connection.number == control ? "ftp" : "ftp-data"
        return ClientDescription(protocolName: connection.number == passive ? nil : name)
    }

    func usage(of pool: PoolName, heldBy connection: Connection) -> Int {
        pool == .ftpPorts && connection.number == passive ? 1 : 0
    }
}
