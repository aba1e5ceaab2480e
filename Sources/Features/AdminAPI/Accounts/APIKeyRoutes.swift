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
    static func serve(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(shape, on: &shard) }
        guard let principal = AccountRoutes.person(connection, request, shape, on: &shard) else {
            return
        }
        guard request.method == .post else {
            return listKeys(connection, shape, of: principal.user, on: &shard)
        }
        guard
            let body = SignupRoutes.accountBody(
                connection, request, shape, bytesMax: bodyBytesMax, on: &shard)
        else {
            return
        }
        let asked: KeyRequest
        do throws(KeyRequest.Fault) {
            asked = try KeyRequest(body)
        } catch {
            return connection.replyError(
                shape, .badRequest, AccountBody.errorText(for: error), on: &shard)
        }
        if !asked.scopes.isDisjoint(with: [.admin, .backend]), !principal.scopes.contains(.admin) {
            return connection.replyError(
                shape, .forbidden, "Only the admin can make a key with the scope admin or backend",
                on: &shard)
        }
        guard let owner = UserName(shard.store.owners.name(of: principal.owner)) else {
            return connection.replyError(
                shape, .forbidden, "Only a user of this node can make keys", on: &shard)
        }
        guard shard.accounts.keyRing.reserveKeySlot(for: principal.user) else {
            return connection.replyError(
                shape, .conflict, "You have reached the limit of 100 API keys: delete one",
                on: &shard)
        }
        let nowMs = UInt64(shard.turn.wallMs)
        let secret = APIKey.make(random: Randomness.bytes(APIKey.randomBytes).bytes)
        let id = Randomness.identifier()
        let key = StoredKey(
            id: principal.user == .admin && shard.settings.isLocalMode ? id.forLocalAdmin : id,
            user: principal.user, owner: owner, name: asked.name,
            key: secret, scopes: asked.scopes, read: asked.read, write: asked.write,
            expiresAtMs: asked.expiresInDays.map { nowMs + $0 * 86_400_000 } ?? 0,
            createdAtMs: nowMs)
        guard let database = shard.accounts.database else {
            return store(key, secret: secret, connection, shape, on: &shard)
        }
        if !shard.trySubmitToDatabase(
            database, work: .addKey(key, secret: secret), user: key.user, for: connection,
            format: shape)
        {
            shard.accounts.keyRing.releaseKeySlot(for: key.user)
        }
    }

    /// `DELETE /apikeys/{id}`: revokes the key at once, also for open streams.
    static func delete(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(shape, on: &shard) }
        guard let principal = AccountRoutes.person(connection, request, shape, on: &shard) else {
            return
        }
        let start = "/apikeys/".utf8.count
        guard let id = Identifier(request.path.extracting(start..<request.path.byteCount))
        else { return connection.replyError(shape, .notFound, .noSuchAPIKey, on: &shard) }
        if let database = shard.accounts.database {
            shard.trySubmitToDatabase(
                database, work: .deleteKey(id), user: principal.user, for: connection, format: shape
            )
            return
        }
        guard let key = shard.accounts.keyRing.remove(id, of: principal.user) else {
            return connection.replyError(shape, .notFound, .noSuchAPIKey, on: &shard)
        }
        shard.accounts.authenticator.revoke(key: key)
        shard.wakeAllShards()
        delete(key, connection, shape, on: &shard)
    }

    private static func listKeys(
        _ connection: Connection, _ shape: ReplyFormat, of user: Identifier, on shard: inout Shard
    ) {
        let keys = shard.accounts.keyRing.keys(of: user).map {
            JSONText(unchecked: $0.publicJSON())
        }
        let text = JSONText(["api_keys": keys, "count": keys.count]).bytes
        connection.replyText(shape, .ok, LongText(text), on: &shard)
    }

    // MARK: The store

    /// `secret` is the key itself, which is shown once.
    private static func store(
        _ key: StoredKey, secret: [UInt8], _ connection: Connection, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
            return
        }
        shard.putInternalRecord(
            key: Array(key.id.text.utf8), value: key.encoded, in: ReservedTable.apiKeys,
            onlyNew: true
        ) {
            shard, answer in
            guard answer?.status == .created || answer?.status == .ok else {
                shard.accounts.keyRing.releaseKeySlot(for: key.user)
                return TableRoutes.deliverStoreBusy(ticket, on: &shard)
            }
            shard.accounts.keyRing.add(key, isReserved: true)
            let text = key.publicJSON(secret: secret)
            shard.deliverReplyOnceReplicated(ticket) { shard, connection, shape in
                connection.replyBody(shape, .created, .uncached, .json(text), on: &shard)
            }
        }
    }

    private static func delete(
        _ key: StoredKey, _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
            return
        }
        shard.deleteInternalRecord(key: Array(key.id.text.utf8), from: ReservedTable.apiKeys) {
            shard, answer in
            guard answer?.status == .created || answer?.status == .ok else {
                // The key is still in the store, and would be back after a restart.
                shard.accounts.keyRing.add(key)
                return TableRoutes.deliverStoreBusy(ticket, on: &shard)
            }
            shard.deliverReplyOnceReplicated(ticket) { shard, connection, shape in
                var writer = unsafe connection.beginReply(shape, .noContent, on: &shard)
                HTTPReplyHead.writeEnd(into: &writer)
                shard.commitOutput(connection, from: writer)
            }
        }
    }
}
