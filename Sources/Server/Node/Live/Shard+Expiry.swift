import Accounts
import Keyspace
import RedisCommands
import Safety
import Storage

/// Ends streams whose credential is no longer valid. An expiry is announced 30 seconds ahead. A
/// revocation ends the stream at once.
extension Shard {
    /// When the stream's client must be asked for a new token, or when the token expires. nil: the
    /// stream is public and needs no token.
    mutating func tokenIsDueMs(_ connection: Connection) -> Int64? {
        guard case .events(let stream) = connection.stream else { return nil }
        guard subscribers[stream].flags.contains(.needsToken),
            subscribers[stream].credential.endsAtMs < Int64.max
        else { return nil }
        let isAsked = subscribers[stream].flags.contains(.isExpiring)
        return subscribers[stream].credential.endsAtMs - (isAsked ? 0 : Credential.noticeMs)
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

    /// Ends the streams, listings, WebSockets, and sessions of Redis and FTP of revoked logins.
    mutating func endSessions() {
        let ends = accounts.authenticator.takeEnds()
        let owners = store.owners
        live.endedPolls.revoke { $0.isEnded(by: ends, owners) }
        for index in transport.connectionNumbers where transport.connection(index).state == .open {
            let connection = transport.connection(index)
            // A listing's reply has begun, so only closing the connection can signal that it is
            // incomplete.
            if let listing = http.listing(of: connection), isEnded(listing.credential, ends) {
                close(connection)
                continue
            }
            if case .events(let stream) = connection.stream,
                subscribers[stream].flags.contains(.needsToken),
                isEnded(subscribers[stream].credential, ends)
            {
                recordEnding(connection, because: "The token was revoked, or its login has ended")
            }
            if case .webSocket(let session) = connection.session {
                guard isEnded(http.sockets[session].credential, ends) else { continue }
                http.sockets[session].credential = Credential()
            }
            if case .events(let stream) = connection.stream {
                guard isEnded(subscribers[stream].credential, ends) else { continue }
                subscribers[stream].credential = Credential()
                if subscribers[stream].flags.contains(.needsToken) {
                    askForNewToken(connection, stream)
                }
            }
            if let handler = handler(of: connection),
                isEnded(handler.client(of: connection).credential, ends)
            {
                handler.loginDidEnd(on: &self)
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
