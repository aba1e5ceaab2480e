import Machine
import Storage
public import Identity
public import Keyspace
import Wire

/// An internal record that `AccountService` needs to store. `didFinishStoring` reports the result.
public struct AccountRecord {
    public let serial: UInt64
    public let table: TableNumber
    public let key: [UInt8]
    public let value: [UInt8]
    public let onlyNew: Bool
    /// 0: it does not expire.
    public var ttlMs: Int64 = 0
    /// Whether it may take the memory that is kept for the admin.
    public var usesReserve = false
    /// It ends logins, and is in effect already.
    public var isRevocation = false
}

/// An account operation other than a login, for `AccountService`.
public enum AccountCommand: BitwiseCopyable {
    case logOut(LogOut)
    /// A refresh token that verified.
    case renew(Claims)
    case list(from: Int, limit: Int)
    case change(UserName, Account.State)
    /// Logs the admin in without a secret. The caller has checked that the request is local.
    case admitLocalAdmin
}

/// Ends the client's own login, or all logins of the user.
public struct LogOut: BitwiseCopyable {
    public let login: Identifier
    public let user: Identifier
    /// When the login's token expires.
    public let expiresAtS: UInt64
    let everywhere: Bool

    public init(login: Identifier, user: Identifier, expiresAtS: UInt64, everywhere: Bool) {
        self.login = login
        self.user = user
        self.expiresAtS = expiresAtS
        self.everywhere = everywhere
    }
}

/// What `AccountService` does after a record is stored.
enum AccountStep {
    /// Applies the changed account. Its logins are revoked, unless it was made active.
    case adopt(Account, caller: UInt64)
    /// Sends the reply that waited for the record.
    case reply(LoginResult, caller: UInt64)
}

/// Administers accounts and ends logins. Each change is stored before it is acknowledged.
extension AccountService {
    /// The most users on one page.
    public static let usersPerPageMax = 1000

    /// nil: `nextReply` will have the reply.
    public mutating func execute(
        _ command: AccountCommand, caller: UInt64, peers: LoginPeers, nowMs: UInt64
    )
        -> LoginResult?
    {
        switch command {
        case .logOut(let request):
            let nowS = nowMs / 1000
            // The token may have expired on its way here, and the login's refresh token lives longer.
            let lifetimeS = max(request.expiresAtS, nowS) - nowS
            revokeLogin(
                request.login, of: request.user, everywhere: request.everywhere, nowS: nowS,
                lifetimeS: max(lifetimeS, Self.refreshLifetimeS), then: .loggedOut, caller: caller)
            return nil
        case .renew(let claims):
            let nowS = nowMs / 1000
            let lifetimeS = Self.refreshLifetimeS
            let renewal = settings.shared.revocations.withEndedLogins {
                $0.decideRenewal(claims, nowS: nowS, lifetimeS: lifetimeS)
            }
            switch renewal {
            case .ended: return .notRenewed
            case .tooMany: return .tooManyLogins
            case .reused:
                revokeLogin(
                    claims.login, of: claims.subject, everywhere: false, nowS: nowS,
                    lifetimeS: max(tokenLifetimeS, lifetimeS), then: .notRenewed, caller: caller)
            case .renewed(let end, let next):
                let tokens = issueTokenPair(
                    for: claims.subject, name: claims.name, login: claims.login, next: next,
                    nowMs: nowMs)
                storeRevocation(end, nowS: nowS, then: .opened(tokens), caller: caller)
            }
            return nil
        case .admitLocalAdmin:
            let id = Randomness.identifier().forLocalAdmin
            let token = issueTokenOfNewLogin(
                for: .admin, name: .admin, token: id, peers: peers, nowMs: nowMs)
            return .accepted(token: token)
        case .list(let index, let limit):
            return .users(
                usersPageJSON(from: index, limit: min(max(1, limit), Self.usersPerPageMax)))
        case .change(let name, let state):
            // A ban is two writes, the account and a revocation, and an earlier try may have failed
            // between them. So a request that seems to change nothing still writes both.
            guard let account = logins.account(named: name) else { return .noSuchUser }
            if account.state == .deleted {
                if state == .active { return .noSuchUser }
                revokeAllLogins(
                    of: account.id, nowMs: nowMs, isBan: true, then: .noSuchUser, caller: caller)
                return nil
            }
            guard let changed = logins.beginChange(of: account, to: state) else { return .busy }
            storeAccount(changed, then: .adopt(changed, caller: caller))
            return nil
        }
    }

    private mutating func storeAccount(_ account: Account, then step: AccountStep) {
        var name: [UInt8] = []
        account.name.append(to: &name)
        enqueueRecord(
            in: ReservedTable.accounts, key: name, value: account.encoded, usesReserve: true,
            then: step)
    }

    /// Revokes a login, and with `everywhere` all others of its user. `lifetimeS` is the longest
    /// lifetime of its tokens. The reply waits until the revocation is stored.
    private mutating func revokeLogin(
        _ login: Identifier, of user: Identifier, everywhere: Bool, nowS: UInt64, lifetimeS: UInt64,
        then reply: LoginResult, caller: UInt64
    ) {
        let end = settings.shared.revocations.withEndedLogins {
            $0.makeRevocation(
                login: login, of: user, everywhere: everywhere, nowS: nowS, lifetimeS: lifetimeS)
        }
        storeRevocation(end, nowS: nowS, then: reply, caller: caller)
    }

    /// Revokes all logins of a user. The reply waits until the revocation is stored.
    public mutating func revokeAllLogins(
        of user: Identifier, nowMs: UInt64, isBan: Bool = false, then reply: LoginResult,
        caller: UInt64
    ) {
        let nowS = nowMs / 1000
        let end = settings.shared.revocations.withEndedLogins {
            $0.makeRevocation(ofAll: user, nowS: nowS)
        }
        storeRevocation(end, nowS: nowS, isBan: isBan, then: reply, caller: caller)
    }

    /// Stores the last end of all logins of a user. Later logins go on, and nobody waits for it.
    mutating func storeLastEndOfLogins(of user: Identifier) {
        let lastS = settings.shared.revocations.loggedOutS(of: user)
        storeRevocation(
            .all(user: user, issuedUpToS: lastS), nowS: lastS, isBan: true, then: .loggedOut,
            caller: LoginResult.nobody)
    }

    /// Applies `end` at once, and stores it.
    private mutating func storeRevocation(
        _ end: EndedLogins.End, nowS: UInt64, isBan: Bool = false, then reply: LoginResult,
        caller: UInt64
    ) {
        let keptS =
            switch end {
            case .one(let login), .renewed(let login, _): login.untilS - nowS
            case .application(let revocation): revocation.untilS - nowS
            case .all: EndedLogins.End.allKeptS
            }
        let replaced = settings.shared.revocations.apply(end, nowS: nowS)
        enqueueRecord(
            in: ReservedTable.logins, key: Array(end.identifier.text.utf8), value: end.encoded,
            ttlMs: Int64(keptS) * 1000, usesReserve: isBan, then: .reply(reply, caller: caller))
        obsoleteLogins[lastStep] = replaced
        if case .renewed = end { return }
        records[records.count - 1].isRevocation = true
    }

    private mutating func enqueueRecord(
        in table: TableNumber, key: [UInt8], value: [UInt8], ttlMs: Int64 = 0,
        usesReserve: Bool, then step: AccountStep
    ) {
        lastStep += 1
        steps[lastStep] = step
        records.append(
            AccountRecord(
                serial: lastStep, table: table, key: key, value: value, onlyNew: false,
                ttlMs: ttlMs, usesReserve: usesReserve))
    }

    /// Runs the next step after the store has written or refused an `AccountRecord`. False: the
    /// serial belongs to an account that `Logins` created.
    mutating func runStepAfterStore(_ serial: UInt64, isStored: Bool, nowMs: UInt64) -> Bool {
        guard let step = steps.removeValue(forKey: serial) else { return false }
        switch step {
        case .adopt(let account, let caller):
            logins.endChange(of: account.name)
            guard isStored else {
                ready.append((caller, .busy))
                break
            }
            addStoredAccount(account)
            if account.state == .active {
                ready.append((caller, .user(account)))
            } else {
                revokeAllLogins(
                    of: account.id, nowMs: nowMs, isBan: true, then: .user(account),
                    caller: caller)
            }
        case .reply(let reply, let caller): ready.append((caller, isStored ? reply : .busy))
        }
        return true
    }

    private func usersPageJSON(from index: Int, limit: Int) -> [UInt8] {
        let accounts = logins.accounts(from: index, limit: limit)
        return JSONText([
            "users": accounts.map { JSONText(unchecked: $0.jsonForAdmin) },
            "cursor": accounts.count == limit ? "\(index + limit)" : nil,
        ]).bytes
    }
}

extension Account {
    /// The account as JSON, for its own user.
    public var jsonForUser: [UInt8] {
        JSONText([
            "id": id.text, "email": email.map { JSONText(string: $0.text) } ?? JSONText.null,
            "username": name.text, "is_active": state == .active,
            "created_at": HTTPDate.rfc3339(epochMs: createdAtMs),
        ]).bytes
    }

    /// The admin's account as JSON. The admin has no stored record.
    static var adminJSON: [UInt8] {
        JSONText([
            "id": Identifier.admin.text, "email": JSONText.null, "username": "admin",
            "is_active": true, "created_at": HTTPDate.rfc3339(epochMs: 0),
        ]).bytes
    }

    /// The account as JSON, for the admin.
    public var jsonForAdmin: [UInt8] {
        JSONText([
            "name": name.text, "id": id.text, "is_active": state == .active,
            "is_deleted": state == .deleted ? true : nil,
            "created_at": HTTPDate.rfc3339(epochMs: createdAtMs),
        ]).bytes
    }
}
