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
            return storeAndReply(key, secret: secret, for: connection, format: format, on: &shard)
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
        guard let key = shard.accounts.keyRing.remove(id, of: principal.user) else {
            return connection.replyError(format, .notFound, message: .noSuchAPIKey, on: &shard)
        }
        shard.accounts.authenticator.revoke(key: key)
        shard.wakeAllShards()
        deleteAndReply(key, for: connection, format: format, on: &shard)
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
        _ key: StoredKey, secret: [UInt8], for connection: Connection, format: ReplyFormat,
        on shard: inout Shard
    ) {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        shard.putInternalRecord(
            key: Array(key.id.text.utf8), value: key.encoded, in: ReservedTable.apiKeys,
            onlyNew: true
        ) {
            shard, result in
            guard result?.status == .created || result?.status == .ok else {
                shard.accounts.keyRing.releaseKeySlot(for: key.user)
                return TableRoutes.replyStoreBusy(ticket: ticket, on: &shard)
            }
            shard.accounts.keyRing.add(key, isReserved: true)
            let text = key.publicJSON(secret: secret)
            shard.deliverReplyOnceReplicated(ticket) { shard, connection, format in
                connection.replyBody(
                    format, status: .created, extras: .uncached, body: .json(text), on: &shard)
            }
        }
    }

    private static func deleteAndReply(
        _ key: StoredKey, for connection: Connection, format: ReplyFormat, on shard: inout Shard
    ) {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        shard.deleteInternalRecord(key: Array(key.id.text.utf8), from: ReservedTable.apiKeys) {
            shard, result in
            guard result?.status == .created || result?.status == .ok else {
                // The key is still in the store, and would be back after a restart.
                shard.accounts.keyRing.add(key)
                return TableRoutes.replyStoreBusy(ticket: ticket, on: &shard)
            }
            shard.deliverReplyOnceReplicated(ticket) { shard, connection, format in
                var writer = unsafe connection.beginReply(format, .noContent, on: &shard)
                HTTPReplyHead.writeEnd(into: &writer)
                shard.commitOutput(connection, from: writer)
            }
        }
    }
}
