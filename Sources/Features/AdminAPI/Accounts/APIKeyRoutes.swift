import Accounts
import Buffers
import HTTPAPI
import HTTPServer
import Identity
import Machine
import Safety
import ShardRuntime
import Storage
import Wire

/// `/apikeys`: keys for programs. A key is an internal record, and works only once it is on disk.
enum APIKeyRoutes {
    private static let bodyBytesMax = 64 * 1024
    /// `GET /apikeys` and `POST /apikeys`
    static func listOrCreate(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        guard
            let principal = AccountRoutes.requireLoggedInUser(
                connection, request: request, format: format, on: &shard)
        else {
            return
        }
        guard request.method == .post else {
            return listKeys(connection, format, of: principal.user, on: &shard)
        }
        guard
            let body = SignupRoutes.requireJSONBody(
                connection, request: request, format: format, bytesMax: bodyBytesMax, on: &shard)
        else {
            return
        }
        let keyRequest: KeyRequest
        do throws(KeyRequest.Fault) {
            keyRequest = try KeyRequest(body)
        } catch {
            return connection.replyError(
                format, .badRequest, message: AccountBody.errorText(for: error), on: &shard)
        }
        if !keyRequest.scopes.isDisjoint(with: [.admin, .backend]),
            !principal.scopes.contains(.admin)
        {
            return connection.replyError(
                format, .forbidden,
                message: "Only the admin can make a key with the scope admin or backend", on: &shard
            )
        }
        guard let owner = UserName(shard.store.owners.name(of: principal.owner)) else {
            return connection.replyError(
                format, .forbidden, message: "Only a user of this node can make keys", on: &shard)
        }
        guard shard.accounts.keyRing.reserveKeySlot(for: principal.user) else {
            return connection.replyError(
                format, .conflict,
                message: "You have reached the limit of 100 API keys: delete one", on: &shard)
        }
        let nowMs = UInt64(shard.turn.wallMs)
        let secret = APIKey.make(random: Randomness.bytes(APIKey.randomBytes).bytes)
        let id = Randomness.identifier()
        let key = StoredKey(
            id: principal.user == .admin && shard.settings.isLocalMode ? id.forLocalAdmin : id,
            user: principal.user, owner: owner, name: keyRequest.name,
            key: secret, scopes: keyRequest.scopes, read: keyRequest.read, write: keyRequest.write,
            expiresAtMs: keyRequest.expiresInDays.map { nowMs + $0 * 86_400_000 } ?? 0,
            createdAtMs: nowMs)
        guard let database = shard.accounts.database else {
            return storeAndReply(
                key, secret: secret, by: principal, for: connection, format: format, on: &shard)
        }
        if !shard.trySubmitToDatabase(
            database, work: .addKey(key, secret: secret), user: key.user, for: connection,
            format: format)
        {
            shard.accounts.keyRing.releaseKeySlot(for: key.user)
        }
    }

    /// `DELETE /apikeys/{id}`: revokes the key at once, also for open streams.
    static func revoke(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        guard
            let principal = AccountRoutes.requireLoggedInUser(
                connection, request: request, format: format, on: &shard)
        else {
            return
        }
        let start = "/apikeys/".utf8.count
        guard let id = Identifier(request.path.extracting(start..<request.path.byteCount))
        else { return connection.replyError(format, .notFound, message: .noSuchAPIKey, on: &shard) }
        if let database = shard.accounts.database {
            shard.trySubmitToDatabase(
                database, work: .deleteKey(id), user: principal.user, for: connection,
                format: format)
            return
        }
        deleteAndReply(id, of: principal, for: connection, format: format, on: &shard)
    }

    private static func listKeys(
        _ connection: Connection, _ format: ReplyFormat, of user: Identifier, on shard: inout Shard
    ) {
        let keys = shard.accounts.keyRing.keys(of: user).map {
            JSONText(unchecked: $0.publicJSON())
        }
        let text = JSONText(["api_keys": keys, "count": keys.count]).bytes
        connection.replyText(format, status: .ok, text: LongText(text), on: &shard)
    }

    // MARK: The store

    /// `secret` is the key itself, which is shown once.
    private static func storeAndReply(
        _ key: StoredKey, secret: [UInt8], by principal: Identity.Principal,
        for connection: Connection, format: ReplyFormat, on shard: inout Shard
    ) {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return shard.accounts.keyRing.releaseKeySlot(for: key.user)
        }
        let author = shard.author(of: Authentication.user(principal).caller)
        shard.changeGuard(recordName(of: key.id), by: author, usesReserve: false) { _, _ in
            (.put(key.encoded), ())
        } then: { shard, result in
            shard.accounts.keyRing.releaseKeySlot(for: key.user)
            if case .failure(let failure) = result {
                return refuse(failure.refusal, ticket: ticket, on: &shard)
            }
            let text = key.publicJSON(secret: secret)
            shard.sendReply(status: .created, extras: .uncached, body: .json(text), ticket: ticket)
        }
    }

    private static func deleteAndReply(
        _ id: Identifier, of principal: Identity.Principal, for connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) {
        // The connection's next request must find the key gone.
        guard
            let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format, pauses: true)
        else { return }
        let author = shard.author(of: Authentication.user(principal).caller)
        shard.changeGuard(recordName(of: id), by: author, usesReserve: true) { _, stored in
            let isOwn = stored.value.flatMap { StoredKey(encoded: $0) }?.user == principal.user
            return (isOwn ? .delete : .keep, isOwn)
        } then: { shard, result in
            switch result {
            case .failure(let failure): refuse(failure.refusal, ticket: ticket, on: &shard)
            case .success(false):
                let refusal = RequestRefusal(status: .notFound, message: .noSuchAPIKey)
                refuse(refusal, ticket: ticket, on: &shard)
            case .success(true):
                shard.deliverReplyInOrder(ticket) { shard, connection, format in
                    var writer = unsafe connection.beginReply(format, .noContent, on: &shard)
                    HTTPReplyHead.writeEnd(into: &writer)
                    shard.commitOutput(connection, from: writer)
                }
            }
        }
    }

    private static func recordName(of id: Identifier) -> RecordName {
        RecordName(table: ReservedTable.apiKeys, key: Array(id.text.utf8))
    }

    private static func refuse(_ refusal: RequestRefusal, ticket: UInt64, on shard: inout Shard) {
        shard.deliverReplyInOrder(ticket) { shard, connection, format in
            connection.replyError(format, refusal.status, message: refusal.message, on: &shard)
        }
    }
}
