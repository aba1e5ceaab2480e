public import Accounts
import Cluster
import Glibc
public import HTTPAPI
public import Identity
public import Keyspace
import Machine
import Safety
import Storage
import Wire

extension Message {
    /// Carries a login to `AccountService` on shard 0. The name and the secret follow this head.
    struct Login: MessageHead {
        static var kind: Kind { .login }
        let kind = Self.kind
        var ticket: UInt64
        var author: Caller
        var address: IPAddress
        var nameCount: UInt32
        var secretCount: UInt32
        /// The length of the new secret in a password change. It follows the current secret.
        var newSecretCount: UInt32
        /// The length of the e-mail address, which follows the secrets.
        var emailCount: UInt32
        var route: LoginRoute
        /// Whether an unknown name is refused. Otherwise the login creates the account.
        var onlyKnown: Bool
        var isLocal: Bool
    }

    /// The client that waited with this ticket is gone.
    struct CancelLogin: MessageHead {
        static var kind: Kind { .cancelLogin }
        let kind = Self.kind
        var ticket: UInt64
    }

    /// Carries an account operation other than a login to shard 0.
    struct AccountOperation: MessageHead {
        static var kind: Kind { .accountOperation }
        let kind = Self.kind
        var ticket: UInt64
        var author: Caller
        var operation: AccountCommand
    }
}

/// Every shard sends its logins to the `AccountService` on shard 0. The reply may have to wait for
/// a password hash. It then returns to the slot of the pending reply.
extension Shard {
    /// Identifies a client with a login in progress, by its shard and the ticket of its pending
    /// reply.
    struct LoginCaller {
        let shard: Int
        let ticket: UInt64

        init(shard: Int, ticket: UInt64) {
            self.shard = shard
            self.ticket = ticket
        }

        /// In a ticket, the number of the slot takes 16 bits and its serial 32.
        var number: UInt64 {
            UInt64(shard) << 48 | (ticket >> 32) << 16 | ticket & 0xffff
        }

        init(number: UInt64) {
            shard = Int(number >> 48)
            ticket = (number >> 16 & 0xffff_ffff) << 32 | number & 0xffff
        }
    }

    /// The most login replies sent at a time: about a millisecond of work.
    private static var loginRepliesMax: Int { 128 }

    /// The longest secret that a login may have.
    public static var secretBytesMax: Int { 1024 }

    /// Who may create an account.
    public var signup: Signup {
        nodeState.options.signupPolicy(isLocalMode: settings.isLocalMode)
    }

    /// Whether `--trusted-proxy` names this peer.
    public func isTrustedProxy(_ peer: IPAddress) -> Bool { accounts.trustedProxies.contains(peer) }

    /// The address that the login throttle and `--rate` count: the peer's address, or the client's
    /// address that a trusted proxy forwards.
    public mutating func clientAddress(of request: borrowing Request, from peer: IPAddress)
        -> IPAddress
    {
        guard isTrustedProxy(peer) else { return peer }
        return request.clientAddress(behind: peer, trusted: accounts.trustedProxies)
    }

    /// The same for the peer of a connection.
    public mutating func clientAddress(of request: borrowing Request, on connection: Connection)
        -> IPAddress
    {
        clientAddress(of: request, from: PeerAddress.read(ofSocket: transport.fd(of: connection)))
    }

    /// The `IPAddress.network` of that address.
    public mutating func clientNetwork(of request: borrowing Request, on connection: Connection)
        -> UInt64
    {
        isFromTrustedProxy(connection)
            ? clientAddress(of: request, on: connection).network : peerNetwork(of: connection)
    }

    /// Sends a login to `AccountService` on shard 0. False: the mailbox to that shard is full.
    public mutating func sendLogin(_ request: LoginRequest, ticket: UInt64) -> Bool {
        if let index = mail.pending.index(ofTicket: ticket) {
            mail.pending[index].recipient = .login
        }
        if accounts.service != nil {
            processLogin(request, for: LoginCaller(shard: shardIndex, ticket: ticket))
            return true
        }
        return postLoginMessage(request, ticket: ticket)
    }

    /// Checks the secret of a known user for a connection's handler, which gets the reply. False:
    /// no slot is free for that reply.
    public mutating func beginLogin(
        name: RawSpan, secret: RawSpan, from address: IPAddress, on connection: Connection
    ) -> Bool {
        guard let slot = replySlots.reserve(for: .request) else { return false }
        let ticket = enqueuePendingReply(connection, format: [], in: slot)
        let request = LoginRequest(name: name, secret: secret, from: address, onlyKnown: true)
        if !sendLogin(request, ticket: ticket) {
            let busy = LoginReply(.busy)
            deliverReplyInOrder(ticket) { shard, connection, format in
                shard.deliverLoginReply(to: connection, format: format, reply: busy)
            }
        }
        return true
    }

    /// Cancels the login of a closed connection, so that its password need not be hashed.
    mutating func cancelLogin(ticket: UInt64) {
        if accounts.service != nil {
            return cancelLogin(of: LoginCaller(shard: shardIndex, ticket: ticket))
        }
        let message = Message.CancelLogin(ticket: ticket)
        postMessage(message, to: 0)
    }

    mutating func cancelLogin(of caller: LoginCaller) {
        guard let service = accounts.service else { return }
        unsafe service.unsafeValue.cancelRequest(caller: caller.number)
    }

    /// Has the account service execute an operation, and replies to the HTTP request with its
    /// result.
    public mutating func submitAccountOperation(
        _ order: AccountCommand, by author: Caller, for connection: Connection, format: ReplyFormat
    ) {
        guard let ticket = enqueuePendingReplyOrRefuse(connection, format: format) else { return }
        if accounts.service != nil {
            return runAccountOperation(
                order, by: author, for: LoginCaller(shard: shardIndex, ticket: ticket))
        }
        let message = Message.AccountOperation(ticket: ticket, author: author, operation: order)
        postMessage(message, to: 0)
    }

    mutating func receiveAccountOperation(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.AccountOperation.self)
        runAccountOperation(
            head.operation, by: head.author, for: LoginCaller(shard: shard, ticket: head.ticket))
    }

    private mutating func runAccountOperation(
        _ order: AccountCommand, by author: Caller, for caller: LoginCaller
    ) {
        // The accounts in memory may lack the user, and the admin would take 404 for a deletion.
        if case .change = order, accounts.database?.isUnavailable == true {
            return completeLogin(with: .busy, for: caller)
        }
        if case .change = order, let reason = notReadyReason, reason == .wrongData {
            return sendLoginReply(LoginReply(unavailable: reason.message), to: caller)
        }
        guard case .change = order, store.isInCluster, accounts.database == nil else {
            return executeAccountOperation(order, by: author, for: caller)
        }
        // A node that is behind might find nothing to change, and say that all is done.
        let step = { (shard: inout Shard, isCurrent: Bool) in
            if isCurrent { return shard.executeAccountOperation(order, by: author, for: caller) }
            shard.sendLoginReply(LoginReply(unavailable: Self.noMajority), to: caller)
        }
        if !afterReadBarrier(awaitsLockedKeys: false, step) { step(&self, false) }
    }

    private mutating func executeAccountOperation(
        _ order: AccountCommand, by author: Caller, for caller: LoginCaller
    ) {
        guard let service = accounts.service, admit(author, of: caller) else { return }
        let result = unsafe service.unsafeValue.execute(
            order, caller: caller.number, peers: loginPeers, nowMs: UInt64(turn.wallMs))
        if let result { completeLogin(with: result, for: caller) }
        storePendingAccounts()
    }

    // MARK: The service's side

    private var loginPeers: LoginPeers {
        mutating get {
            guard store.isInCluster else { return accounts.database == nil ? .none : .database }
            return .cluster(agreedS: UInt64(clamping: store.keyspace.agreedTimeMs / 1000))
        }
    }

    private mutating func processLogin(_ request: LoginRequest, for caller: LoginCaller) {
        guard let service = accounts.service, admit(request.author, of: caller) else { return }
        let result = unsafe service.unsafeValue.login(
            request, caller: caller.number, peers: loginPeers, nowMs: UInt64(turn.wallMs),
            monotonicNs: Clock.monotonicNs())
        if let result { completeLogin(with: result, for: caller) }
        storePendingAccounts()
    }

    /// False: the request's credential was revoked on its way here, and the client has its reply.
    private mutating func admit(_ author: Caller, of caller: LoginCaller) -> Bool {
        guard store.isRevoked(author) else { return true }
        sendLoginReply(LoginReply(unavailable: Outcome.revokedMessage), to: caller)
        return false
    }

    /// Call after each revocation.
    mutating func refuseLoginsOfRevokedAuthors() {
        guard let service = accounts.service else { return }
        for number in service.value.callersWithRevokedAuthors(in: &store) {
            let caller = LoginCaller(number: number)
            cancelLogin(of: caller)
            sendLoginReply(LoginReply(unavailable: Outcome.revokedMessage), to: caller)
        }
    }

    /// Sends the replies that are ready. Their number is bounded, because each costs a signature
    /// and a crowd of clients may have waited for one hash.
    mutating func sendReadyLoginReplies() {
        guard let service = accounts.service, service.value.hasWork else { return }
        var left = Self.loginRepliesMax
        while left > 0,
            let (caller, result) = unsafe service.unsafeValue.nextReply(
                peers: loginPeers, nowMs: UInt64(turn.wallMs), monotonicNs: Clock.monotonicNs())
        {
            completeLogin(with: result, for: LoginCaller(number: caller))
            left -= 1
        }
        storePendingAccounts()
        if left == 0 { nodeState.wakers[shardIndex].wake() }
    }

    /// Sends new accounts to the shards that store them. `AccountService` gets a reply when an account
    /// is durable.
    mutating func storePendingAccounts() {
        guard let service = accounts.service else { return }
        while let record = unsafe service.unsafeValue.nextRecordToStore() {
            if storeAccountIfDatabaseBacked(record) { continue }
            if store.isInCluster, record.table == ReservedTable.accounts {
                let name = UserName(record.key.bytes)
                let former = name.flatMap { service.value.logins.account(named: $0) }
                storeAccountInCluster(record, replacing: former)
            } else if record.isRevocation {
                storeRevocation(record)
            } else {
                storeAccountRecord(record)
            }
        }
    }

    private mutating func storeRevocation(_ record: AccountRecord) {
        storeRevocation(key: record.key, usesReserve: record.usesReserve) {
            .put(record.value, expiry: .at($0.turn.wallMs + record.ttlMs))
        } then: {
            $0.didStoreAccountRecord(serial: record.serial, failure: $1)
        }
        // Streams of ended logins must end at once, even on a sleeping shard.
        nodeState.wakeAllShards()
    }

    private mutating func storeAccountRecord(_ record: AccountRecord) {
        putInternalRecord(
            key: record.key, value: record.value, in: record.table, onlyNew: record.onlyNew,
            ttlMs: record.ttlMs, usesReserve: record.usesReserve
        ) { [serial = record.serial] in
            $0.didStoreAccount(serial: serial, isStored: $1?.status == .created)
        }
    }

    /// The store has written an account or refused it.
    mutating func didStoreAccount(serial: UInt64, isStored: Bool) {
        guard let service = accounts.service else { return }
        let needless = unsafe service.unsafeValue.obsoleteLogins.removeValue(forKey: serial) ?? []
        if isStored { accounts.obsoleteRevocations += needless }
        deleteObsoleteRevocations()
        let account = unsafe service.unsafeValue.didFinishStoring(
            serial, isStored: isStored, nowMs: UInt64(turn.wallMs),
            monotonicNs: Clock.monotonicNs())
        if let account { announceAccount(account) }
        sendReadyLoginReplies()
        // Storing one record may produce another: disabling a user revokes all their logins.
        storePendingAccounts()
    }

    /// Makes a stored account known to all shards. Its records show its name, wherever they were
    /// written, and the streams that were opened with a former password end.
    mutating func announceAccount(_ account: Account) {
        store.owners.registerName(of: account)
        if store.hasNewRevocations { nodeState.wakeAllShards() }
    }

    /// Applies an end that `AccountService` has not decided. The records that it replaces are
    /// deleted in the next turn.
    public mutating func applyRevocation(_ end: EndedLogins.End) {
        let needless = accounts.authenticator.apply(end, nowS: turn.wallMs / 1000)
        accounts.obsoleteRevocations += needless
        nodeState.wakeAllShards()
    }

    /// Deletes the records that a stored revocation has replaced. If a mailbox is full, the rest
    /// waits for the next call.
    mutating func deleteObsoleteRevocations() {
        while let id = accounts.obsoleteRevocations.popLast() {
            let isSent = deleteInternalRecord(key: Array(id.text.utf8), from: ReservedTable.logins)
            if !isSent { return accounts.obsoleteRevocations.append(id) }
        }
    }

    mutating func receiveLogin(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Login.self)
        var body = message.body(after: head)
        let name = body.read(count: head.nameCount)
        let secrets = body.read(count: head.secretCount + head.newSecretCount)
        let newSecret = secrets.extracting(last: Int(head.newSecretCount))
        let email = Array(body.read(count: head.emailCount))
        var request = LoginRequest(
            name: name, secret: secrets.extracting(first: Int(head.secretCount)),
            newSecret: newSecret.isEmpty ? nil : newSecret, from: head.address,
            onlyKnown: head.onlyKnown, isLocal: head.isLocal, email: EMailAddress(email),
            route: head.route)
        request.author = head.author
        processLogin(request, for: LoginCaller(shard: shard, ticket: head.ticket))
        // Erases the secret now: the mailbox is a ring, which overwrites this memory only much
        // later.
        unsafe explicit_bzero(.init(mutating: secrets.unsafeBuffer.baseAddress!), secrets.count)
    }

    private mutating func postLoginMessage(_ request: LoginRequest, ticket: UInt64) -> Bool {
        let newCount = request.newSecret?.count ?? 0
        let emailText = request.email?.text ?? []
        let head = Message.Login(
            ticket: ticket, author: request.author, address: request.address,
            nameCount: UInt32(request.name.count),
            secretCount: UInt32(request.secret.count), newSecretCount: UInt32(newCount),
            emailCount: UInt32(emailText.count), route: request.route, onlyKnown: request.onlyKnown,
            isLocal: request.isLocal)
        let count = request.name.count + request.secret.count + newCount + emailText.count
        return mailbox(to: 0).post(head, bodyCount: count) { body in
            body.write(request.name)
            body.write(request.secret)
            if let newSecret = request.newSecret { body.write(newSecret) }
            body.write(emailText.bytes)
        }
    }

    mutating func completeLogin(with result: LoginResult, for caller: LoginCaller) {
        metrics.counters.countLogin(result)
        let reply = LoginReply(
            result, signup: signup, isDatabaseUnavailable: accounts.database?.isUnavailable == true)
        if store.isInCluster { return sendLoginReplyInCluster(reply, for: result, to: caller) }
        sendLoginReply(reply, to: caller)
    }

    mutating func sendLoginReply(_ reply: LoginReply, to caller: LoginCaller) {
        run(onShard: caller.shard) {
            $0.deliverReplyInOrder(caller.ticket) { shard, connection, format in
                shard.deliverLoginReply(to: connection, format: format, reply: reply)
            }
        }
    }
}
