import Accounts
import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// `hold` and `release` on `/ws`. A presence belongs to the connection's stream, so it ends with
/// that.
extension Shard {
    mutating func beginPresence(
        _ connection: Connection, _ session: WebSocketID, _ request: SocketRequest
    ) {
        var listener = Listener()
        listener.network = http.sockets[session].address.network
        listener.credential = http.sockets[session].credential
        let caller = listener.credential.caller(atMs: turn.wallMs)
        guard caller.isSignedIn else {
            return sendError(
                connection, id: request.id, .unauthorized, http.sockets[session].tokenRefusal
            )
        }
        let wanted: StreamPresence
        do throws(RequestRefusal) {
            wanted = try admitPresence(
                table: request.table, key: request.key, caller, lingerMs: request.lingerMs)
        } catch {
            return sendError(connection, id: request.id, error.status, error.message)
        }
        if case .none = connection.stream {
            _ = openStream(connection, format: .webSocket, [], listener, mayGrow: true)
        }
        guard case .events(let stream) = connection.stream else {
            return sendError(
                connection, id: request.id, .serviceUnavailable, "There are too many streams"
            )
        }
        guard Set(presences(of: stream).map(\.name) + [wanted.name]).count <= PresenceQuery.keysMax
        else {
            return sendError(connection, id: request.id, .contentTooLarge, PresenceQuery.tooMany)
        }
        guard let slot = replySlots.reserve(for: .request) else {
            return sendError(connection, id: request.id, .serviceUnavailable, .tooBusy)
        }
        let ticket = ask(connection, session, request.id, in: slot)
        beginPresence(stream, wanted) { shard, refusal, _ in
            unsafe shard.sendAnswer(
                refusal ?? Outcome(status: .ok, body: .none), to: shard.number, ticket: ticket)
        }
    }

    mutating func releasePresence(_ connection: Connection, _ request: SocketRequest) {
        guard case .events(let stream) = connection.stream,
            let table = store.table(request.table, adding: false),
            case let name = RecordName(table: table, key: Array(request.key)),
            releasePresences(of: stream, where: { $0.name == name })
        else {
            return sendError(
                connection, id: request.id, .notFound, "This connection does not hold the key")
        }
        sendSocketAnswer(connection, request.id, .ok)
    }
}
