public import Accounts
public import HTTPAPI
public import Identity
public import Keyspace
import Safety
import Storage
import Wire

/// A shard's side of `DATABASE_URL`: it sends requests to the database's thread and receives the
/// results.
extension Shard {
    /// Queues a request for the database thread. False: it was refused, and the client gets a 503.
    @discardableResult
    public mutating func trySubmitToDatabase(
        _ database: DatabaseExchange, work: DatabaseExchange.Work, user: Identifier,
        by author: Caller, for connection: Connection, format: ReplyFormat
    ) -> Bool {
        guard let ticket = enqueuePendingReplyOrRefuse(connection, format: format) else {
            return false
        }
        let request = DatabaseExchange.Request(
            work: work, user: user, shard: shardIndex, ticket: ticket, author: author)
        if database.submit(request) { return true }
        let message = database.isUnavailable ? ErrorText.databaseUnavailable : .tooBusy
        sendReply(
            status: .serviceUnavailable, extras: ReplyExtras(retryAfterS: 1), body: .error(message),
            ticket: ticket)
        return false
    }

    /// Sends a record of `AccountService` to the database. False: it belongs in the node's own store.
    mutating func storeAccountIfDatabaseBacked(_ record: AccountRecord) -> Bool {
        guard let database = accounts.database, record.table == ReservedTable.accounts,
            let service = accounts.service
        else { return false }
        let encoded = record.value
        guard let account = Account(encoded: encoded.bytes) else {
            fatalError("the service has made an account that can't be read")
        }
        let former = service.value.logins.account(named: account.name)
        let request = DatabaseExchange.Request(
            work: .store(account, former: former), user: account.id, shard: shardIndex,
            ticket: record.serial)
        if !database.submit(request) {
            didStoreAccount(serial: record.serial, isStored: false)
        }
        return true
    }

    @inline(never)
    mutating func receiveDatabaseResults() {
        guard let database = accounts.database else { return }
        for result in database.takeMessages(for: shardIndex) {
            switch result {
            case .reply(let request, let reply): sendDatabaseReply(to: request, reply: reply)
            case .stored(let serial, let isStored):
                didStoreAccount(serial: serial, isStored: isStored)
            case .adopt(let changed): applyAccountsFromDatabase(changed)
            }
        }
    }

    private mutating func sendDatabaseReply(
        to request: DatabaseExchange.Request, reply: DatabaseExchange.Reply
    ) {
        let (status, body): (HTTPStatus, ReplyBody) =
            switch reply {
            // A new key is of no use without its secret, which only this reply has.
            case _ where store.isRevoked(request.author):
                (.serviceUnavailable, .error(ErrorText(Outcome.revokedMessage)))
            case .keyAdded(let key): (.created, .json(key))
            case .keyRefused: (.badRequest, .error(.keyNotStorable))
            case .keyDeleted: (.noContent, .json([]))
            case .noSuchKey: (.notFound, .error(.noSuchAPIKey))
            case .usage(let history): (.ok, .json(history))
            case .unavailable: (.serviceUnavailable, .error(.databaseUnavailable))
            }
        var extras = ReplyExtras(retryAfterS: status == .serviceUnavailable ? 1 : 0, noStore: true)
        if case .showUsage(_, let owner) = request.work { extras.quotaOwner = owner }
        sendReply(status: status, extras: extras, body: body, ticket: request.ticket)
    }

    private mutating func applyAccountsFromDatabase(_ changed: [Account]) {
        guard let service = accounts.service else { return }
        // Apply the accounts that were loaded at start first, because these changes are newer.
        if isLoading { installLoadedRecords() }
        for account in changed {
            let former = service.value.logins.account(named: account.name)
            unsafe service.unsafeValue.addStoredAccount(account)
            announceAccount(account)
            guard account.state != .active, account.state != former?.state else { continue }
            unsafe service.unsafeValue.revokeAllLogins(
                of: account.id, nowMs: UInt64(turn.wallMs), isBan: true, then: .loggedOut,
                caller: LoginResult.nobody)
        }
        storePendingAccounts()
    }
}
