public import Accounts
public import ShardRuntime
import Storage

/// Ends streams whose credential is no longer valid. An expiry is announced 30 seconds ahead. A
/// revocation ends the stream at once.
public enum StreamTokens {
    /// When the stream's client must be asked for a new token, or when the token expires. nil: the
    /// stream is public and needs no token.
    public static func tokenIsDueMs(_ connection: Connection, on shard: inout Shard) -> Int64? {
        guard case .events(let stream) = connection.stream else { return nil }
        guard shard[.subscribers][stream].flags.contains(.needsToken),
            shard[.subscribers][stream].credential.endsAtMs < Int64.max
        else { return nil }
        let isAsked = shard[.subscribers][stream].flags.contains(.isExpiring)
        return shard[.subscribers][stream].credential.endsAtMs - (isAsked ? 0 : Credential.noticeMs)
    }

    /// Asks for a new token, or ends the stream, if `tokenIsDueMs` has come. True: the stream has ended.
    public static func endIfTokenHasExpired(_ connection: Connection, on shard: inout Shard) -> Bool
    {
        guard let stream = connection.subscriber, let dueMs = tokenIsDueMs(connection, on: &shard),
            dueMs <= shard.turn.wallMs
        else { return false }
        if shard[.subscribers][stream].credential.endsAtMs <= shard.turn.wallMs {
            expireStream(connection, stream, on: &shard)
            return true
        }
        shard[.subscribers][stream].flags.insert(.isExpiring)
        StreamOutput.sendControl(stream, "expiring", on: &shard)
        return false
    }

    /// From now on the stream gets only events that this credential may read.
    public static func renew(
        _ stream: SubscriberID, with credential: Credential, on shard: inout Shard
    ) {
        shard[.subscribers][stream].credential = credential
        shard[.subscribers][stream].flags.remove(.isExpiring)
    }

    static func expireStream(
        _ connection: Connection, _ stream: SubscriberID, on shard: inout Shard
    ) {
        shard.recordForcedClose(
            of: connection, because: "The token expired, and the client had not renewed it")
        askForNewToken(connection, stream, on: &shard)
    }

    /// Tells the client that its token or login has ended, so that it reconnects with a new token.
    private static func askForNewToken(
        _ connection: Connection, _ stream: SubscriberID, on shard: inout Shard
    ) {
        StreamOutput.sendControl(stream, "expired", on: &shard)
        Streams.endStream(connection, on: &shard)
    }

    /// Ends the streams, listings and sessions of revoked logins.
    static func endSessions(on shard: inout Shard) {
        let ends = shard.accounts.authenticator.takeRevocations()
        let owners = shard.store.owners
        shard[.live].endedPolls.revoke { $0.isRevoked(by: ends, owners: owners) }
        for index in shard.transport.connectionNumbers
        where shard.transport.connection(index).state == .open {
            let connection = shard.transport.connection(index)
            // A listing's reply has begun, so only closing the connection can signal that it is
            // incomplete.
            if let reader = shard.requestServer.credential(of: connection, on: &shard),
                isEnded(reader, ends, on: shard)
            {
                shard.close(connection)
                continue
            }
            if case .events(let stream) = connection.stream,
                shard[.subscribers][stream].flags.contains(.needsToken),
                isEnded(shard[.subscribers][stream].credential, ends, on: shard)
            {
                shard.recordForcedClose(
                    of: connection, because: "The token was revoked, or its login has ended")
            }
            if let handler = shard.handler(of: connection) {
                guard isEnded(handler.credential, ends, on: shard) else { continue }
                handler.loginWasRevoked(on: &shard)
            }
            if case .events(let stream) = connection.stream {
                guard isEnded(shard[.subscribers][stream].credential, ends, on: shard) else {
                    continue
                }
                shard[.subscribers][stream].credential = Credential()
                if shard[.subscribers][stream].flags.contains(.needsToken) {
                    askForNewToken(connection, stream, on: &shard)
                }
            }

            if let credential = shard.commandServer?.session(of: connection, on: &shard)?.credential
            {
                if isEnded(credential, ends, on: shard) { shard.close(connection) }
            }
        }
    }

    private static func isEnded(
        _ credential: Credential, _ ends: RevocationSet, on shard: borrowing Shard
    ) -> Bool {
        credential.isRevoked(by: ends, owners: shard.store.owners)
    }
}
