public import Storage
import Glibc
public import Identity
public import Machine
public import Options

/// The thread that talks to PostgreSQL, over the node's one connection. It executes the shards'
/// requests in order, follows the changes of other nodes, and saves usage.
///
/// The main thread uses this object until `start`, and only the new thread after it.
public final class DatabaseThread: @unchecked Sendable {
    private typealias Request = DatabaseExchange.Request

    /// How often the thread polls for changes without a notification. Polling also detects a dead
    /// connection.
    private static let pollEveryMs: UInt64 = 1000
    private static let reconnectAfterMs: UInt64 = 500
    /// The most keys whose last use is saved per poll. Each takes one statement.
    private static let keyUsesMax = 64
    /// How long the node waits at shutdown for its last counts to be saved.
    private static let stopMs: UInt64 = 5000

    public let exchange: DatabaseExchange
    private let postgres: Postgres
    private let usage: UsageCounters
    private let log: Logger
    private var mirror: AccountMirror
    private var pollDueMs: UInt64 = 0
    private var usageDueMs: UInt64 = 0
    private let runID = Randomness.identifier()
    private var batchCount = 0
    /// The values of an unconfirmed batch of counts. The batch is resent until the database
    /// confirms it.
    private var batch: [String]?
    /// Keys whose last use is being saved. They stay here during an outage.
    private var usedKeys: [StoredKey] = []

    /// Connects before the node has done anything else, so that a wrong URL changes nothing.
    public static func connect(_ url: Options.Secret) throws(Postgres.Failure) -> Postgres {
        let postgres = try Postgres(url, for: .accounts)
        try connect(postgres)
        return postgres
    }

    private static func connect(_ postgres: Postgres) throws(Postgres.Failure) {
        try postgres.connect()
        try Migrations.requireLatestVersion(postgres)
        try postgres.run(Statements.startSession)
    }

    public init(_ mirror: AccountMirror, usage: UsageCounters) throws(SystemError) {
        exchange = try DatabaseExchange(shardWakers: mirror.shardWakers)
        postgres = mirror.postgres
        log = mirror.log
        self.mirror = mirror
        self.usage = usage
    }

    /// Loads all accounts and keys, before the node serves. On entry `accounts` has the accounts
    /// from `--dir`; the load fails if there are any.
    public func load(into accounts: inout [Account]) throws(LoadFailure) {
        guard accounts.isEmpty, mirror.credentials.keys.count == 0 else {
            throw LoadFailure(
                "DATABASE_URL: --dir already has accounts or API keys, and this version can't "
                    + "move them; unset DATABASE_URL, or start with a new --dir")
        }
        let credentials = mirror.credentials
        do throws(Postgres.Failure) {
            try mirror.readAllRows { page in
                for account in page { credentials.apply(account) }
                accounts += page
            }
        } catch {
            throw LoadFailure("\(error)")
        }
        // An operator may have disabled a user while this node was down.
        for account in accounts where account.state != .active {
            let nowS = Clock.wallMs() / 1000
            _ = mirror.credentials.revocations.apply(
                .all(user: account.id, issuedUpToS: nowS), nowS: nowS)
        }
        log.info(
            "database read", ("accounts", accounts.count), ("keys", mirror.credentials.keys.count))
    }

    public func start() throws(SystemError) {
        _ = try Thread.start(name: "database") { self.run() }
    }

    /// Called by the main thread when the shards have ended.
    public func stop() {
        if !exchange.stop(withinMs: Self.stopMs) || exchange.isUnavailable {
            log.warn("usage not saved", ("why", "the database is unreachable"))
        }
    }

    // MARK: The loop

    private func run() {
        var isLast = false
        while !isLast {
            isLast = exchange.isStopping
            do throws(Postgres.Failure) {
                if exchange.isUnavailable { try reconnect() }
                if isLast {
                    try saveUsage()
                    try saveKeyUses(limit: .max)
                } else {
                    try runTurn()
                }
            } catch {
                handleConnectionLoss(error)
                if !isLast { waitForActivity(ms: Self.reconnectAfterMs) }
            }
        }
        postgres.disconnect()
        exchange.markStopped()
    }

    private func runTurn() throws(Postgres.Failure) {
        let nowMs = Clock.monotonicMs()
        if nowMs >= usageDueMs { try saveUsage() }
        if nowMs >= pollDueMs {
            try saveKeyUses(limit: Self.keyUsesMax)
            try readChangedRows()
            pollDueMs = Clock.monotonicMs() + Self.pollEveryMs
        }
        let isNotified = try postgres.consumeNotifications()
        if isNotified { try readChangedRows() }
        guard let request = exchange.takeNextRequest() else {
            // A statement may have read the next notification from the socket.
            if !isNotified { waitForActivity(ms: Self.pollEveryMs) }
            return
        }
        do throws(Postgres.Failure) {
            try execute(request)
        } catch {
            handleConnectionLoss(error)
            refuse(request)
        }
    }

    private func waitForActivity(ms: UInt64) {
        var wanted = [exchange.waker.descriptor, postgres.socket].map {
            pollfd(fd: $0, events: Int16(POLLIN), revents: 0)
        }
        guard unsafe poll(&wanted, 2, Int32(ms)) > 0, wanted[0].revents != 0 else { return }
        var count: UInt64 = 0
        _ = unsafe read(wanted[0].fd, &count, 8)
    }

    private func handleConnectionLoss(_ failure: Postgres.Failure) {
        postgres.disconnect()
        if !exchange.isUnavailable {
            log.error(
                "database unreachable", ("error", failure.reason),
                ("hint", "tokens and keys still work; accounts and keys can't be changed"))
        }
        exchange.isUnavailable = true
        while let request = exchange.takeNextRequest() { refuse(request) }
    }

    private func reconnect() throws(Postgres.Failure) {
        try Self.connect(postgres)
        // This may be a standby that took over, or a backup: its revisions need not continue ours.
        try mirror.readAllRows { exchange.send(.adopt($0), to: 0) }
        exchange.isUnavailable = false
        usageDueMs = 0
        log.info("database back")
    }

    private func readChangedRows() throws(Postgres.Failure) {
        let beganMs = Int64(Clock.wallMs())
        try mirror.readChangedRows { exchange.send(.adopt($0), to: 0) }
        mirror.credentials.revocations.didReadDatabase(asOfMs: beganMs)
    }

    // MARK: Requests

    /// Answers the request, unless it throws.
    private func execute(_ request: Request) throws(Postgres.Failure) {
        switch request.work {
        case .store(let account, let former):
            let isStored = try writeRow(
                former == nil ? Statements.addAccount : Statements.changeAccount,
                values: [account, former].compactMap { $0.map { Self.utf8String($0.encoded) } })
            // Another node wrote first. `AccountService` needs that account to report whether the name
            // or the address is taken.
            if !isStored { try readChangedRows() }
            exchange.send(.stored(serial: request.ticket, isStored: isStored), to: request.shard)
        case .addKey(let key, let secret):
            guard try writeRow(Statements.addKey, values: [Self.utf8String(key.encoded)]) else {
                return sendReply(to: request, reply: .keyRefused)
            }
            try readChangedRows()
            sendReply(to: request, reply: .keyAdded(key.publicJSON(secret: secret)))
        case .deleteKey(let id):
            let wasThere = try writeRow(Statements.deleteKey, values: [id.text, request.user.text])
            try readChangedRows()
            sendReply(to: request, reply: wasThere ? .keyDeleted : .noSuchKey)
        case .showUsage(let view, let owner):
            let text = try postgres.run(Statements.history, [request.user.text]).first?.first
            var history = text.flatMap { UsageHistory(encoded: Array($0.utf8)) } ?? UsageHistory()
            let unsaved = usage.unsavedCounts(of: owner)
            if unsaved.requests > 0 { history.add(unsaved, atMs: Clock.wallMs()) }
            sendReply(to: request, reply: .usage(history.publicJSON(view, atMs: Clock.wallMs())))
        }
    }

    /// Whether a row was written. A value that the database refuses is one user's error, and no outage.
    private func writeRow(_ sql: String, values: [String]) throws(Postgres.Failure) -> Bool {
        do throws(Postgres.Failure) {
            return try !postgres.run(sql, values).isEmpty
        } catch {
            guard error.isAboutData else { throw error }
            log.info("row refused by the database", ("sqlstate", error.state))
            return false
        }
    }

    private func refuse(_ request: Request) {
        guard case .store = request.work else {
            return sendReply(to: request, reply: .unavailable)
        }
        exchange.send(.stored(serial: request.ticket, isStored: false), to: request.shard)
    }

    private func sendReply(to request: Request, reply: DatabaseExchange.Reply) {
        if case .addKey = request.work { mirror.credentials.keys.releaseKeySlot(for: request.user) }
        exchange.send(.reply(request, reply), to: request.shard)
    }

    // MARK: Usage

    /// While the database is unreachable, the counts stay in `UsageCounters`, one entry per user and
    /// shard.
    private func saveUsage() throws(Postgres.Failure) {
        usageDueMs = Clock.monotonicMs() + UsageCounters.savedEveryMs
        guard try sendUsageBatch() else { return }
        for shard in mirror.shardWakers.indices {
            // Bounded, because users go on making requests meanwhile.
            for _ in 0...(usage.userCount(on: shard) / Statements.pageRows) {
                let fields = usage.takeCounts(from: shard, limit: Statements.pageRows).map {
                    "\"\(mirror.owners.lockedIdentifier(of: $0.owner).text)\":\(Self.utf8String($0.counts.encoded))"
                }
                if fields.isEmpty { break }
                batchCount += 1
                batch = [
                    runID.text, "\(batchCount)", "\(Clock.wallMs())",
                    "{\(fields.joined(separator: ","))}",
                ]
                guard try sendUsageBatch() else { return }
            }
        }
    }

    /// False: the database has rejected the batch, which is kept. That is no outage: changes of
    /// accounts and keys must still reach this node.
    private func sendUsageBatch() throws(Postgres.Failure) -> Bool {
        do throws(Postgres.Failure) {
            if let batch { try postgres.run(Statements.addUsage, batch) }
        } catch {
            guard error.isAboutData || error.isAboutAccess else { throw error }
            log.error("usage not saved", ("error", error.reason))
            return false
        }
        batch = nil
        return true
    }

    private func saveKeyUses(limit: Int) throws(Postgres.Failure) {
        usedKeys += mirror.credentials.keys.takeUnsaved(limit: limit - usedKeys.count)
        while let key = usedKeys.last {
            _ = try writeRow(Statements.recordKeyUse, values: [key.id.text, "\(key.lastUsedAtMs)"])
            usedKeys.removeLast()
        }
    }

    private static func utf8String(_ json: [UInt8]) -> String {
        String(decoding: json, as: UTF8.self)
    }
}
