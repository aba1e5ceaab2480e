public import Accounts
public import ShardRuntime
import Storage

/// Ends streams whose credential is no longer valid. An expiry is announced 30 seconds ahead. A
/// revocation ends the stream at once.
public enum StreamTokens {
    /// When the stream's client must be asked for a new token, or when the token expires. nil: the
    /// stream is public and needs no token.
    public static func tokenDeadlineMs(of connection: Connection, on shard: inout Shard) -> Int64? {
        guard case .events(let stream) = connection.stream else { return nil }
        guard shard[.subscribers][stream].flags.contains(.needsToken),
            shard[.subscribers][stream].credential.endsAtMs < Int64.max
        else { return nil }
        let isNotified = shard[.subscribers][stream].flags.contains(.isExpiring)
        return shard[.subscribers][stream].credential.endsAtMs
            - (isNotified ? 0 : Credential.noticeMs)
    }

    /// Asks for a new token, or ends the stream, if `tokenDeadlineMs` has come. True: the stream
    /// has ended.
    public static func endIfTokenHasExpired(_ connection: Connection, on shard: inout Shard) -> Bool
    {
        guard let stream = connection.subscriber,
            let dueMs = tokenDeadlineMs(of: connection, on: &shard),
            dueMs <= shard.turn.wallMs
        else { return false }
        if shard[.subscribers][stream].credential.endsAtMs <= shard.turn.wallMs {
            expireStream(connection, stream: stream, on: &shard)
            return true
        }
        shard[.subscribers][stream].flags.insert(.isExpiring)
        StreamOutput.sendControlEvent(to: stream, named: "expiring", on: &shard)
        return false
    }

    /// From now on the stream gets only events that this credential may read.
    public static func renewCredential(
        of stream: SubscriberID, with credential: Credential, on shard: inout Shard
    ) {
        shard[.subscribers][stream].credential = credential
        shard[.subscribers][stream].flags.remove(.isExpiring)
    }

    static func expireStream(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        shard.recordForcedClose(
            of: connection, because: "The token expired, and the client had not renewed it")
        endWithExpiredEvent(connection, stream: stream, on: &shard)
    }

    /// Tells the client that its token or login has ended, so that it reconnects with a new token.
    private static func endWithExpiredEvent(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        StreamOutput.sendControlEvent(to: stream, named: "expired", on: &shard)
        Streams.endStream(connection, on: &shard)
    }

    /// Ends the streams, listings and sessions of revoked logins.
    static func endRevokedSessions(on shard: inout Shard) {
        let ends = shard.accounts.authenticator.takeRevocations()
        let owners = shard.store.owners
        shard[.live].endedPolls.revokeCredentials { $0.isRevoked(by: ends, owners: owners) }
        for index in shard.transport.connectionNumbers
        where shard.transport.connection(index).state == .open {
            let connection = shard.transport.connection(index)
            // A listing's reply has begun, so only closing the connection can signal that it is
            // incomplete.
            if let reader = shard.requestServer.credential(of: connection, on: &shard),
                isRevoked(reader, by: ends, on: shard)
            {
                shard.close(connection)
                continue
            }
            if case .events(let stream) = connection.stream,
                shard[.subscribers][stream].flags.contains(.needsToken),
                isRevoked(shard[.subscribers][stream].credential, by: ends, on: shard)
            {
                shard.recordForcedClose(
                    of: connection, because: "The token was revoked, or its login has ended")
            }
            if let handler = shard.handler(of: connection) {
                guard isRevoked(handler.credential, by: ends, on: shard) else { continue }
                handler.loginWasRevoked(on: &shard)
            }
            if case .events(let stream) = connection.stream {
                guard isRevoked(shard[.subscribers][stream].credential, by: ends, on: shard) else {
                    continue
                }
                shard[.subscribers][stream].credential = Credential()
                if shard[.subscribers][stream].flags.contains(.needsToken) {
                    endWithExpiredEvent(connection, stream: stream, on: &shard)
                }
            }

            if let credential = shard.commandServer?.session(of: connection, in: shard.states)?
                .credential
            {
                if isRevoked(credential, by: ends, on: shard) { shard.close(connection) }
            }
        }
    }

    private static func isRevoked(
        _ credential: Credential, by ends: RevocationSet, on shard: borrowing Shard
    ) -> Bool {
        credential.isRevoked(by: ends, owners: shard.store.owners)
    }
}
