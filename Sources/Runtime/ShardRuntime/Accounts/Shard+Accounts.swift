public import Accounts
import Glibc
public import HTTPAPI
public import Identity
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
        var address: IPAddress
        var nameCount: UInt32
        var secretCount: UInt32
        /// The length of the new secret in a password change. It follows the current secret.
        var newSecretCount: UInt32
        /// The length of the e-mail address, which follows the secrets.
        var emailCount: UInt32
        var form: LoginRoute
        /// Whether an unknown name is refused. Otherwise the login creates the account.
        var onlyKnown: Bool
        var isLocal: Bool
    }

    /// The client that waited with this ticket is gone.
    struct ForgetLogin: MessageHead {
        static var kind: Kind { .forgetLogin }
        let kind = Self.kind
        var ticket: UInt64
    }

    /// Carries an account operation other than a login to shard 0.
    struct Order: MessageHead {
        static var kind: Kind { .order }
        let kind = Self.kind
        var ticket: UInt64
        var order: AccountCommand
    }
}

/// Every shard sends its logins to the `AccountService` on shard 0. The answer may have to wait for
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

    /// The most login answers sent at a time: about a millisecond of work.
    private static var loginsAnsweredMax: Int { 128 }

    /// The longest secret that a login may have.
    public static var secretBytesMax: Int { 1024 }

    /// Who may create an account.
    public var signup: Signup {
        nodeState.options.signup(isLocalMode: settings.isLocalMode)
    }

    /// Whether `--trusted-proxy` names this peer.
    public func isTrustedProxy(_ peer: IPAddress) -> Bool { accounts.trustedProxies.contains(peer) }

    /// The address that the login throttle and `--rate` count: the peer's address, or the client's
    /// address that a trusted proxy forwards.
    public mutating func client(of request: borrowing Request, from peer: IPAddress) -> IPAddress {
        guard isTrustedProxy(peer) else { return peer }
        return request.clientAddress(behind: peer, trusted: accounts.trustedProxies)
    }

    /// The same for the peer of a connection.
    public mutating func client(of request: borrowing Request, on connection: Connection)
        -> IPAddress
    {
        client(of: request, from: PeerAddress.read(ofSocket: transport.fd(of: connection)))
    }

    /// Sends a login to `AccountService` on shard 0. False: the mailbox to that shard is full.
    public mutating func sendLogin(
        _ name: RawSpan, _ secret: RawSpan, from address: IPAddress,
        ticket: UInt64, onlyKnown: Bool, isLocal: Bool = false,
        newSecret: RawSpan? = nil, email: EMailAddress? = nil, form: LoginRoute = .token
    ) -> Bool {
        if let place = mail.pending.place(of: ticket) {
            mail.pending[place].recipient = .login
        }
        if accounts.service != nil {
            login(
                name, secret, from: address, caller: LoginCaller(shard: number, ticket: ticket),
                onlyKnown: onlyKnown, isLocal: isLocal, newSecret: newSecret, email: email,
                form: form)
            return true
        }
        return post(
            name, secret, from: address, ticket: ticket, onlyKnown: onlyKnown, isLocal: isLocal,
            newSecret: newSecret, email: email, form: form)
    }

    /// Checks the secret of a known user for a connection's handler, which gets the answer. False:
    /// no slot is free for that answer.
    public mutating func logIn(
        _ name: RawSpan, _ secret: RawSpan, from address: IPAddress, on connection: Connection
    ) -> Bool {
        guard let slot = replySlots.reserve(for: .request) else { return false }
        let ticket = awaitAnswer(connection, [], in: slot)
        if !sendLogin(name, secret, from: address, ticket: ticket, onlyKnown: true) {
            let busy = LoginReply(.busy)
            deliverInOrder(ticket) { $0.loginAnswered($1, $2, busy) }
        }
        return true
    }

    /// Cancels the login of a closed connection, so that its password need not be hashed.
    mutating func forgetLogin(_ ticket: UInt64) {
        if accounts.service != nil {
            return forgetLogin(LoginCaller(shard: number, ticket: ticket))
        }
        let message = Message.ForgetLogin(ticket: ticket)
        postMessage(message, to: 0)
    }

    mutating func forgetLogin(_ caller: LoginCaller) {
        guard let service = accounts.service else { return }
        unsafe service.unsafeValue.cancelRequest(caller: caller.number)
    }

    /// Has the account service carry out an order, and replies to the HTTP request with its answer.
    public mutating func order(
        _ order: AccountCommand, _ connection: Connection, _ shape: ReplyFormat
    ) {
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        if accounts.service != nil {
            return runOrder(order, for: LoginCaller(shard: number, ticket: ticket))
        }
        let message = Message.Order(ticket: ticket, order: order)
        postMessage(message, to: 0)
    }

    mutating func receiveOrder(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Order.self)
        runOrder(head.order, for: LoginCaller(shard: shard, ticket: head.ticket))
    }

    private mutating func runOrder(_ order: AccountCommand, for caller: LoginCaller) {
        guard let service = accounts.service else { return }
        let answer = unsafe service.unsafeValue.execute(
            order, caller: caller.number, nowMs: UInt64(turn.wallMs))
        if let answer { answerLogin(answer, to: caller) }
        storeAccounts()
    }

    // MARK: The service's side

    private mutating func login(
        _ name: RawSpan, _ secret: RawSpan, from address: IPAddress,
        caller: LoginCaller, onlyKnown: Bool, isLocal: Bool, newSecret: RawSpan?,
        email: EMailAddress?, form: LoginRoute
    ) {
        guard let service = accounts.service else { return }
        let answer = unsafe service.unsafeValue.login(
            name: name, secret: secret, from: address, caller: caller.number,
            onlyKnown: onlyKnown, isLocal: isLocal, newSecret: newSecret, email: email, route: form,
            nowMs: UInt64(turn.wallMs),
            monotonicNs: Clock.monotonicNs())
        if let answer { answerLogin(answer, to: caller) }
        storeAccounts()
    }

    /// Sends the answers that are ready. Their number is bounded, because each costs a signature
    /// and a crowd of clients may have waited for one hash.
    mutating func readLogins() {
        guard let service = accounts.service, service.value.hasWork else { return }
        var left = Self.loginsAnsweredMax
        while left > 0,
            let (caller, answer) = unsafe service.unsafeValue.nextReply(
                nowMs: UInt64(turn.wallMs), monotonicNs: Clock.monotonicNs())
        {
            answerLogin(answer, to: LoginCaller(number: caller))
            left -= 1
        }
        storeAccounts()
        if left == 0 { nodeState.wakers[number].wake() }
    }

    /// Sends new accounts to the shards that store them. `AccountService` gets a reply when an account
    /// is durable.
    mutating func storeAccounts() {
        guard let service = accounts.service else { return }
        while let record = unsafe service.unsafeValue.nextRecordToStore() {
            if storeInDatabase(record) { continue }
            if store.isInCluster, record.table == ReservedTable.accounts {
                storeShared(record)
            } else {
                store(record)
            }
        }
    }

    mutating func store(_ record: AccountRecord) {
        store(
            record.key, record.value, in: record.table, onlyNew: record.onlyNew,
            ttlMs: record.ttlMs, usesReserve: record.usesReserve
        ) { [serial = record.serial] in
            $0.accountStored(serial, $1?.status ?? .serviceUnavailable)
        }
        // Streams of ended logins must end at once, even on a sleeping shard.
        if record.table == ReservedTable.logins { nodeState.wakeAll() }
    }

    /// The store has written an account or refused it.
    mutating func accountStored(_ serial: UInt64, _ status: HTTPStatus) {
        guard let service = accounts.service else { return }
        if accounts.storedAsLeader.remove(serial) != nil { unpinLease() }
        let needless = unsafe service.unsafeValue.obsoleteLogins.removeValue(forKey: serial) ?? []
        if status == .created { accounts.needlessLogins += needless }
        removeNeedlessLogins()
        let account = unsafe service.unsafeValue.didFinishStoring(
            serial, isStored: status == .created, nowMs: UInt64(turn.wallMs),
            monotonicNs: Clock.monotonicNs())
        if let account { announce(account) }
        readLogins()
        // Storing one record may produce another: disabling a user revokes all their logins.
        storeAccounts()
    }

    /// Makes a stored account known to all shards. Its records show its name, wherever they were
    /// written, and the streams that were opened with a former password end.
    mutating func announce(_ account: Account) {
        store.owners.registerName(of: account)
        if accounts.authenticator.hasNewRevocations { nodeState.wakeAll() }
    }

    /// Applies an end that `AccountService` has not decided. The records that it replaces are
    /// deleted in the next turn.
    public mutating func applyEnd(_ end: EndedLogins.End) {
        let needless = accounts.authenticator.apply(end, nowS: turn.wallMs / 1000)
        accounts.needlessLogins += needless
        nodeState.wakeAll()
    }

    /// Deletes the records that a stored revocation has replaced. If a mailbox is full, the rest
    /// waits for the next call.
    mutating func removeNeedlessLogins() {
        while let id = accounts.needlessLogins.popLast() {
            let isSent = remove(Array(id.text.utf8), from: ReservedTable.logins)
            if !isSent { return accounts.needlessLogins.append(id) }
        }
    }

    mutating func receiveLogin(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Login.self)
        var body = message.body(after: head)
        let name = body.take(head.nameCount)
        let secrets = body.take(head.secretCount + head.newSecretCount)
        let newSecret = secrets.extracting(last: Int(head.newSecretCount))
        let email = Array(body.take(head.emailCount))
        login(
            name, secrets.extracting(first: Int(head.secretCount)),
            from: head.address, caller: LoginCaller(shard: shard, ticket: head.ticket),
            onlyKnown: head.onlyKnown, isLocal: head.isLocal,
            newSecret: newSecret.isEmpty ? nil : newSecret, email: EMailAddress(email),
            form: head.form)
        // Erases the secret now: the mailbox is a ring, which overwrites this memory only much
        // later.
        unsafe explicit_bzero(.init(mutating: secrets.unsafeBuffer.baseAddress!), secrets.count)
    }

    private mutating func post(
        _ name: RawSpan, _ secret: RawSpan, from address: IPAddress,
        ticket: UInt64, onlyKnown: Bool, isLocal: Bool, newSecret: RawSpan?,
        email: EMailAddress?, form: LoginRoute
    ) -> Bool {
        let newCount = newSecret?.count ?? 0
        let emailText = email?.text ?? []
        let head = Message.Login(
            ticket: ticket, address: address, nameCount: UInt32(name.count),
            secretCount: UInt32(secret.count), newSecretCount: UInt32(newCount),
            emailCount: UInt32(emailText.count), form: form, onlyKnown: onlyKnown, isLocal: isLocal)
        let count = name.count + secret.count + newCount + emailText.count
        return mailbox(to: 0).post(head, bodyCount: count) { body in
            body.write(name)
            body.write(secret)
            if let newSecret { body.write(newSecret) }
            body.write(emailText.bytes)
        }
    }

    mutating func answerLogin(_ answer: LoginResult, to caller: LoginCaller) {
        metrics.counters.count(answer)
        let reply = LoginReply(
            answer, signup: signup, isDatabaseAway: accounts.database?.isUnavailable == true)
        if store.isInCluster { return sendShared(reply, for: answer, to: caller) }
        send(reply, to: caller)
    }

    mutating func send(_ reply: LoginReply, to caller: LoginCaller) {
        run(on: caller.shard) {
            $0.deliverInOrder(caller.ticket) { $0.loginAnswered($1, $2, reply) }
        }
    }
}
