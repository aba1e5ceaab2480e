public import Accounts
import RedisCommands
public import Safety
import Storage

/// Ends streams whose credential is no longer valid. An expiry is announced 30 seconds ahead. A
/// revocation ends the stream at once.
extension Shard {
    /// When the stream's client must be asked for a new token, or when the token expires. nil: the
    /// stream is public and needs no token.
    public mutating func tokenIsDueMs(_ connection: Connection) -> Int64? {
        guard case .events(let stream) = connection.stream else { return nil }
        guard subscribers[stream].flags.contains(.needsToken),
            subscribers[stream].credential.endsAtMs < Int64.max
        else { return nil }
        let isAsked = subscribers[stream].flags.contains(.isExpiring)
        return subscribers[stream].credential.endsAtMs - (isAsked ? 0 : Credential.noticeMs)
    }

    /// Asks for a new token, or ends the stream, if `tokenIsDueMs` has come. True: the stream has ended.
    public mutating func endIfTokenHasExpired(_ connection: Connection) -> Bool {
        guard let stream = connection.subscriber, let dueMs = tokenIsDueMs(connection),
            dueMs <= turn.wallMs
        else { return false }
        if subscribers[stream].credential.endsAtMs <= turn.wallMs {
            expireStream(connection, stream)
            return true
        }
        subscribers[stream].flags.insert(.isExpiring)
        sendControl(stream, "expiring")
        return false
    }

    /// From now on the stream gets only events that this credential may read.
    public mutating func renew(_ stream: SubscriberID, with credential: Credential) {
        subscribers[stream].credential = credential
        subscribers[stream].flags.remove(.isExpiring)
    }

    mutating func expireStream(_ connection: Connection, _ stream: SubscriberID) {
        recordEnding(connection, because: "The token expired, and the client had not renewed it")
        askForNewToken(connection, stream)
    }

    /// Tells the client that its token or login has ended, so that it reconnects with a new token.
    private mutating func askForNewToken(_ connection: Connection, _ stream: SubscriberID) {
        sendControl(stream, "expired")
        endStream(connection)
    }

    /// Ends the streams, listings and sessions of revoked logins.
    mutating func endSessions() {
        let ends = accounts.authenticator.takeEnds()
        let owners = store.owners
        live.endedPolls.revoke { $0.isEnded(by: ends, owners) }
        for index in transport.connectionNumbers where transport.connection(index).state == .open {
            let connection = transport.connection(index)
            // A listing's reply has begun, so only closing the connection can signal that it is
            // incomplete.
            if let listing = self.listing(of: connection), isEnded(listing.credential, ends) {
                close(connection)
                continue
            }
            if case .events(let stream) = connection.stream,
                subscribers[stream].flags.contains(.needsToken),
                isEnded(subscribers[stream].credential, ends)
            {
                recordEnding(connection, because: "The token was revoked, or its login has ended")
            }
            if let handler = handler(of: connection) {
                guard isEnded(handler.credential, ends) else { continue }
                handler.loginDidEnd(on: &self)
            }
            if case .events(let stream) = connection.stream {
                guard isEnded(subscribers[stream].credential, ends) else { continue }
                subscribers[stream].credential = Credential()
                if subscribers[stream].flags.contains(.needsToken) {
                    askForNewToken(connection, stream)
                }
            }

            if let session = connection.resp {
                let credential = Credential(
                    caller: sessions[session].context.caller, login: sessions[session].apiKey)
                if isEnded(credential, ends) { close(connection) }
            }
        }
    }

    private func isEnded(_ credential: Credential, _ ends: EarlyEnds) -> Bool {
        credential.isEnded(by: ends, store.owners)
    }
}
