import Accounts
import HTTPAPI
import Storage
import Buffers
import Identity
import Keyspace
import Machine
import Wire

/// A pending write of a user's API key. The code that gets the store's answer frees it.
struct KeyChange {
    let key: StoredKey
    /// The key itself, which is shown once; nil: the key is deleted.
    let secret: [UInt8]?
}

/// `/apikeys`: keys for programs. A key is an internal record, and works only once it is on disk.
extension Shard {
    private static var bodyBytesMax: Int { 64 * 1024 }
    /// `GET /apikeys` and `POST /apikeys`
    mutating func routeKeys(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if isLoading { return replyLoading(line, shape) }
        guard let principal = person(line, request, shape) else { return }
        guard request.method == .post else {
            return listKeys(line, shape, of: principal.user)
        }
        guard let body = accountBody(line, request, shape, bytesMax: Self.bodyBytesMax) else {
            return
        }
        let asked: KeyRequest
        do throws(KeyRequest.Fault) {
            asked = try KeyRequest(body)
        } catch {
            return replyError(line, shape, .badRequest, AccountBody.sentence(error))
        }
        if asked.scopes.contains(.admin), !principal.scopes.contains(.admin) {
            return replyError(
                line, shape, .forbidden, "Only the admin can make a key with the scope admin")
        }
        guard let owner = unsafe UserName(store.owners.name(of: principal.owner).bytes) else {
            return replyError(line, shape, .forbidden, "Only a user of this node can make keys")
        }
        guard accounts.keyRing.reserve(for: principal.user) else {
            return replyError(
                line, shape, .conflict,
                "You have 100 API keys, and more are not possible: delete one")
        }
        let nowMs = UInt64(turn.wallMs)
        let secret = unsafe APIKey.make(random: Randomness.bytes(APIKey.randomBytes).span.bytes)
        let id = Randomness.identifier()
        let key = StoredKey(
            id: principal.user == .admin && settings.isLocalMode ? id.forLocalAdmin : id,
            user: principal.user, owner: owner, name: asked.name,
            key: secret, scopes: asked.scopes, read: asked.read, write: asked.write,
            expiresAtMs: asked.expiresInDays.map { nowMs + $0 * 86_400_000 } ?? 0,
            createdAtMs: nowMs)
        guard let database = accounts.database else {
            return store(KeyChange(key: key, secret: secret), line, shape)
        }
        if !ask(database, .addKey(key, secret: secret), for: key.user, line, shape) {
            accounts.keyRing.release(key.user)
        }
    }

    /// `DELETE /apikeys/{id}`: revokes the key at once, also for open streams.
    mutating func routeKeyDeletion(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if isLoading { return replyLoading(line, shape) }
        guard let principal = person(line, request, shape) else { return }
        let start = "/apikeys/".utf8.count
        guard let id = Identifier(request.path.extracting(start..<request.path.byteCount))
        else { return replyError(line, shape, .notFound, .noSuchAPIKey) }
        if let database = accounts.database {
            ask(database, .deleteKey(id), for: principal.user, line, shape)
            return
        }
        guard let key = accounts.keyRing.remove(id, of: principal.user) else {
            return replyError(line, shape, .notFound, .noSuchAPIKey)
        }
        accounts.authenticator.end(key: key)
        unsafe state.pointee.wakeAll()
        store(KeyChange(key: key, secret: nil), line, shape)
    }

    private mutating func listKeys(_ line: Line, _ shape: ReplyShape, of user: Identifier) {
        let keys = accounts.keyRing.keys(of: user)
        var text = Array("{\"api_keys\":[".utf8)
        for (place, key) in keys.enumerated() {
            if place > 0 { text.append(UInt8(ascii: ",")) }
            text += key.shown()
        }
        text += Array("],\"count\":\(keys.count)}".utf8)
        replyText(line, shape, .ok, LongText(text))
    }

    // MARK: The store

    /// Stores when each key was last used: once an hour, and only if the key still exists.
    mutating func saveKeyUses() {
        // In a cluster this write could overtake a deletion on another node, and bring the key back.
        if store.isInCluster { return }
        guard accounts.database == nil else { return }
        for key in accounts.keyRing.takeUnsaved(most: 64) {
            var id: [UInt8] = []
            key.id.append(to: &id)
            unsafe id.withUnsafeBytes { id in
                unsafe key.encoded.withUnsafeBytes { value in
                    _ = unsafe store(
                        id, value, in: ReservedTable.apiKeys, onlyNew: false, onlyOld: true,
                        ticket: PendingReplies.noTicket)
                }
            }
        }
    }

    private mutating func store(_ change: KeyChange, _ line: Line, _ shape: ReplyShape) {
        let ticket = awaitAnswer(line, shape)
        let place = UnsafeMutablePointer<KeyChange>.allocate(capacity: 1)
        unsafe place.initialize(to: change)
        if let slot = mail.pending.place(of: ticket) {
            unsafe mail.pending.places[Int(slot)].recipient = unsafe .keyChange(place)
        }
        var id: [UInt8] = []
        change.key.id.append(to: &id)
        let isPosted = unsafe id.withUnsafeBytes { id in
            guard change.secret != nil else {
                return unsafe remove(id, from: ReservedTable.apiKeys, ticket: ticket)
            }
            return unsafe change.key.encoded.withUnsafeBytes { value in
                unsafe store(
                    id, value, in: ReservedTable.apiKeys, onlyNew: true, ticket: ticket)
            }
        }
        if !isPosted { unsafe keyChanged(ticket, place, .serviceUnavailable) }
    }

    /// Called when the store has written or refused the change.
    mutating func keyChanged(
        _ ticket: UInt64, _ place: UnsafeMutablePointer<KeyChange>, _ status: HTTPStatus
    ) {
        let change = unsafe place.move()
        unsafe place.deallocate()
        let isDone = status == .created || status == .ok
        if let secret = change.secret {
            if isDone {
                accounts.keyRing.adopt(change.key, isReserved: true)
            } else {
                accounts.keyRing.release(change.key.user)
            }
            guard isDone else { return deliverStoreBusy(ticket) }
            let text = change.key.shown(secret: secret)
            return deliverAfterReceipts(ticket) { shard, line, shape in
                unsafe text.withUnsafeBytes {
                    unsafe shard.replyAnswer(
                        line, shape, .created, tag: nil, AnswerExtras(noStore: true), $0)
                }
            }
        }
        guard isDone else {
            // The key is still in the store, and would be back after a restart.
            accounts.keyRing.adopt(change.key)
            return deliverStoreBusy(ticket)
        }
        deliverAfterReceipts(ticket) { shard, line, shape in
            var writer = shard.beginReply(line, shape, .noContent)
            HTTPReplyHead.finish(into: &writer)
            shard.commit(line, writer)
        }
    }

    private mutating func deliverStoreBusy(_ ticket: UInt64) {
        deliver(ticket) { shard, line, shape in
            shard.replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
    }

}
