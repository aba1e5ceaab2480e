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
        let ends = shard.accounts.authenticator.takeRevocations()
        let owners = shard.store.owners
        func isRevoked(_ credential: Credential) -> Bool {
            credential.isRevoked(by: ends, owners: owners)
        }
        shard[.subscribers].endedPolls.revokeCredentials(where: isRevoked)
        for index in shard.transport.connectionNumbers
        where shard.transport.connection(index).state == .open {
            let connection = shard.transport.connection(index)
            // A listing's reply has begun, so only closing the connection can signal that it is
            // incomplete.
            if let reader = shard.requestServer.credential(of: connection, on: &shard),
                isRevoked(reader)
            {
                shard.close(connection)
                continue
            }
            if let stream = connection.subscriber, shard[.subscribers][stream].needsToken,
                isRevoked(shard[.subscribers][stream].credential)
            {
                shard.recordForcedClose(
                    of: connection, because: "The token was revoked, or its login has ended")
            }
            if let handler = shard.handler(of: connection) {
                guard isRevoked(handler.credential) else { continue }
                handler.loginWasRevoked(on: &shard)
            }
            if let stream = connection.subscriber {
                guard isRevoked(shard[.subscribers][stream].credential) else { continue }
                shard[.subscribers][stream].renewCredential(Credential())
                if shard[.subscribers][stream].needsToken {
                    Streams.sendControlEvent(to: stream, named: "expired", on: &shard)
                    Streams.endStream(connection, on: &shard)
                }
            }
            let session = shard.commandServer?.session(of: connection, in: shard.states)
            if let session, isRevoked(session.credential) { shard.close(connection) }
        }
    }
}
