import Accounts
public import ShardRuntime
import Storage

/// Ends streams whose credential is no longer valid. An expiry is announced 30 seconds ahead. A
/// revocation ends the stream at once.
public enum StreamTokens {
    /// Asks for a new token, or ends the stream, if its `tokenDeadlineMs` has come. True: the stream
    /// has ended.
    public static func endIfTokenHasExpired(_ connection: Connection, on shard: inout Shard) -> Bool
    {
        guard let stream = connection.subscriber,
            let dueMs = shard[.subscribers][stream].tokenDeadlineMs, dueMs <= shard.turn.wallMs
        else { return false }
        if shard[.subscribers][stream].hasTokenExpired(atMs: shard.turn.wallMs) {
            expire(connection, stream: stream, on: &shard)
            return true
        }
        shard[.subscribers][stream].didAskForToken()
        Streams.sendControlEvent(to: stream, named: "expiring", on: &shard)
        return false
    }

    /// Tells the client that its token has expired, so that it reconnects with a new one.
    static func expire(_ connection: Connection, stream: SubscriberID, on shard: inout Shard) {
        shard.recordForcedClose(
            of: connection, because: "The token expired, and the client had not renewed it")
        Streams.sendControlEvent(to: stream, named: "expired", on: &shard)
        Streams.endStream(connection, on: &shard)
    }

    /// Ends the streams, listings and sessions of revoked logins.
    static func endRevokedSessions(on shard: inout Shard) {
        for index in shard.transport.connectionNumbers
        where shard.transport.connection(index).state == .open {
            endIfRevoked(shard.transport.connection(index), on: &shard)
        }
    }

    private static func endIfRevoked(_ connection: Connection, on shard: inout Shard) {
        // A listing's reply has begun, so only closing the connection can signal that it is
        // incomplete.
        if let reader = shard.requestServer.credential(of: connection, on: &shard),
            reader.isRevoked(in: &shard.store)
        {
            return shard.close(connection)
        }
        var isStreamRevoked = false
        if let stream = connection.subscriber {
            isStreamRevoked = !shard.states[.subscribers][stream].recheckCredential(
                in: &shard.storage.store)
            if isStreamRevoked, shard[.subscribers][stream].needsToken {
                shard.recordForcedClose(
                    of: connection, because: "The token was revoked, or its login has ended")
            }
        }
        if let handler = shard.handler(of: connection) {
            guard handler.credential.isRevoked(in: &shard.store) else { return }
            handler.loginWasRevoked(on: &shard)
        }
        if isStreamRevoked, let stream = connection.subscriber {
            shard[.subscribers][stream].renewCredential(Credential())
            if shard[.subscribers][stream].needsToken {
                Streams.sendControlEvent(to: stream, named: "expired", on: &shard)
                Streams.endStream(connection, on: &shard)
            }
        }
        if shard.commandServer?.recheckLogin(of: connection, on: &shard) == false {
            shard.close(connection)
        }
    }
}
