import Accounts
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import Identity
import Machine
import Safety
import ShardRuntime
import Storage
import Wire

/// `/apikeys`: keys for programs. A key is an internal record, and works only once it is on disk.
struct APIKeyCall {
    private static let bodyBytesMax = 64 * 1024
    private static let noSuchKey = RequestRefusal(status: .notFound, message: .noSuchAPIKey)

    private let call: Call
    private let principal: Identity.Principal

    static func declare(in server: inout Declarations) {
        server.route(.get, "/apikeys", summary: "List your API keys", access: .person) {
            call, request, shard in
            try Self(call, request, on: &shard).list(from: shard.accounts.keyRing)
        }
        server.route(.post, "/apikeys", summary: "Create an API key", body: .bytes, access: .person)
        { call, request, shard in
            try Self(call, request, on: &shard).create(request, on: &shard)
        }
        server.route(.delete, "/apikeys/{id...}", summary: "Delete an API key", access: .person) {
            call, request, shard in
            try Self(call, request, on: &shard).revoke(request.path(after: "/apikeys/"), on: &shard)
        }
    }

    private init(_ call: Call, _ request: borrowing Request, on shard: inout Shard) throws {
        self.call = call
        principal = try AccountRoutes.requirePrincipal(of: request, on: &shard).requireOwnLogin()
    }

    private func list(from keyRing: KeyRing) {
        let keys = keyRing.keys(of: principal.user).map {
            JSONText(unchecked: $0.publicJSON())
        }
        let text = JSONText(["api_keys": keys, "count": keys.count])
        call.reply(body: text.bytes, as: "application/json")
    }

    private func create(_ request: borrowing Request, on shard: inout Shard) throws {
        let keyRequest = try AccountBody.parseKeyRequest(
            request.jsonBody(bytesMax: Self.bodyBytesMax))
        if !keyRequest.scopes.isDisjoint(with: [.admin, .backend]),
            !principal.scopes.contains(.admin)
        {
            throw Refusal(
                .forbidden, "Only the admin can make a key with the scope admin or backend")
        }
        guard let owner = UserName(shard.store.owners.name(of: principal.owner)) else {
            throw Refusal(.forbidden, "Only a user of this node can make keys")
        }
        guard shard.accounts.keyRing.reserveKeySlot(for: principal.user) else {
            throw Refusal(.conflict, "You have reached the limit of 100 API keys: delete one")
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
            return store(key, secret: secret, on: &shard)
        }
        guard let connection = call.takeOver(on: &shard),
            shard.trySubmitToDatabase(
                database, work: .addKey(key, secret: secret), user: key.user, by: call.author,
                for: connection,
                format: call.format)
        else { return shard.accounts.keyRing.releaseKeySlot(for: key.user) }
    }

    /// Revokes the key at once, also for open streams.
    private func revoke(_ text: [UInt8], on shard: inout Shard) throws {
        guard let id = Identifier(text.bytes) else { throw Self.noSuchKey }
        guard let database = shard.accounts.database else {
            return delete(id, on: &shard)
        }
        guard let connection = call.takeOver(on: &shard) else { return }
        shard.trySubmitToDatabase(
            database, work: .deleteKey(id), user: principal.user, by: call.author, for: connection,
            format: call.format)
    }

    // MARK: The store

    /// `secret` is the key itself, which is shown once.
    private func store(
        _ key: StoredKey, secret: [UInt8],
        on shard: inout Shard
    ) {
        shard.changeGuard(recordName(of: key.id), by: call.author, usesReserve: false) { _, _ in
            (.put(key.encoded), ())
        } then: { shard, result in
            shard.accounts.keyRing.releaseKeySlot(for: key.user)
            call.resume(on: &shard) { _ in
                if case .failure(let failure) = result { throw failure.refusal }
                call.replyUncached(.created, json: key.publicJSON(secret: secret))
            }
        }
    }

    private func delete(
        _ id: Identifier, on shard: inout Shard
    ) {
        shard.changeGuard(recordName(of: id), by: call.author, usesReserve: true) { _, stored in
            let isOwn = stored.value.flatMap { StoredKey(encoded: $0) }?.user == principal.user
            return (isOwn ? .delete : .keep, isOwn)
        } then: { shard, result in
            call.resume(on: &shard) { _ in
                switch result {
                case .failure(let failure): throw failure.refusal
                case .success(false): throw Self.noSuchKey
                case .success(true): call.reply(.noContent)
                }
            }
        }
    }

    private func recordName(of id: Identifier) -> RecordName {
        RecordName(table: ReservedTable.apiKeys, key: Array(id.text.utf8))
    }
}
