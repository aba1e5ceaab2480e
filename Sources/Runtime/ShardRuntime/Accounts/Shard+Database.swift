public import Accounts
public import HTTPAPI
public import Identity
import Safety
import Storage
import Wire

/// A shard's side of `DATABASE_URL`: it sends requests to the database's thread and takes the answers.
extension Shard {
    /// Queues a request for the database thread. False: it was refused, and the client gets a 503.
    @discardableResult
    public mutating func ask(
        _ database: DatabaseExchange, _ work: DatabaseExchange.Work, for user: Identifier,
        _ connection: Connection, _ shape: ReplyFormat
    ) -> Bool {
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return false }
        if database.submit(.init(work: work, user: user, shard: number, ticket: ticket)) {
            return true
        }
        let message = database.isUnavailable ? ErrorText.databaseUnavailable : .tooBusy
        sendAnswer(
            .serviceUnavailable, AnswerExtras(retryAfterS: 1), .error(message), ticket: ticket)
        return false
    }

    /// Sends a record of `AccountService` to the database. False: it belongs in the node's own store.
    mutating func storeInDatabase(_ record: AccountRecord) -> Bool {
        guard let database = accounts.database, record.table == ReservedTable.accounts,
            let service = accounts.service
        else { return false }
        let encoded = record.value
        guard let account = Account(encoded: encoded.bytes) else {
            fatalError("the service has made an account that can't be read")
        }
        let former = service.value.logins.account(named: account.name)
        let request = DatabaseExchange.Request(
            work: .store(account, former: former), user: account.id, shard: number,
            ticket: record.serial)
        if !database.submit(request) { accountStored(record.serial, .serviceUnavailable) }
        return true
    }

    @inline(never)
    mutating func readDatabaseAnswers() {
        guard let database = accounts.database else { return }
        for answer in database.takeMessages(for: number) {
            switch answer {
            case .reply(let request, let reply): sendAnswer(to: request, reply)
            case .stored(let serial, let isStored):
                accountStored(serial, isStored ? .created : .serviceUnavailable)
            case .adopt(let changed): adoptFromDatabase(changed)
            }
        }
    }

    private mutating func sendAnswer(
        to request: DatabaseExchange.Request, _ reply: DatabaseExchange.Reply
    ) {
        let (status, body): (HTTPStatus, ReplyBody) =
            switch reply {
            case .keyAdded(let key): (.created, .json(key))
            case .keyRefused: (.badRequest, .error(.keyNotStorable))
            case .keyDeleted: (.noContent, .json([]))
            case .noSuchKey: (.notFound, .error(.noSuchAPIKey))
            case .usage(let history): (.ok, .json(history))
            case .unavailable: (.serviceUnavailable, .error(.databaseUnavailable))
            }
        var extras = AnswerExtras(retryAfterS: status == .serviceUnavailable ? 1 : 0, noStore: true)
        if case .showUsage(_, let owner) = request.work { extras.quotaOwner = owner }
        sendAnswer(status, extras, body, ticket: request.ticket)
    }

    private mutating func adoptFromDatabase(_ changed: [Account]) {
        guard let service = accounts.service else { return }
        // Apply the accounts that were loaded at start first, because these changes are newer.
        if isLoading { takeLoaded() }
        for account in changed {
            let former = service.value.logins.account(named: account.name)
            unsafe service.unsafeValue.addStoredAccount(account)
            announce(account)
            guard account.state != .active, account.state != former?.state else { continue }
            unsafe service.unsafeValue.revokeLogins(
                nil, of: account.id, nowMs: UInt64(turn.wallMs), isBan: true, then: .loggedOut,
                caller: LoginResult.nobody)
        }
        storeAccounts()
    }
}
