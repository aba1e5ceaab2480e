import Machine
import Storage
public import Identity
public import Keyspace
import Wire

/// An internal record that `AccountService` needs to store. `storeEnded` reports the result.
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
}

/// An account operation other than a login, for `AccountService`.
public enum AccountOrder: BitwiseCopyable {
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
    /// The value of `LoginEnds.changes` when the token was accepted.
    let endsSeen: Int

    public init(
        login: Identifier, user: Identifier, expiresAtS: UInt64, everywhere: Bool, endsSeen: Int
    ) {
        self.login = login
        self.user = user
        self.expiresAtS = expiresAtS
        self.everywhere = everywhere
        self.endsSeen = endsSeen
    }
}

/// What `AccountService` does after a record is stored.
enum AccountStep {
    /// Applies the changed account. Its logins are revoked, unless it was made active.
    case adopt(Account, caller: UInt64)
    /// Sends the answer that waited for the record.
    case answer(LoginAnswer, caller: UInt64)
}

/// Administers accounts and ends logins. Each change is stored before it is acknowledged.
extension AccountService {
    /// The most users on one page.
    public static let usersPerPageMax = 1000

    /// nil: `nextAnswer` will have the answer.
    public mutating func carryOut(_ order: AccountOrder, caller: UInt64, nowMs: UInt64)
        -> LoginAnswer?
    {
        switch order {
        case .logOut(let asked):
            let nowS = nowMs / 1000
            // All logins may have ended while this logout was in flight. Revoking them again would
            // date the user's next token a second further into the future.
            if let end = settings.shared.ends.endOfAll(of: asked.user, since: asked.endsSeen) {
                store(end, nowS: nowS, then: .loggedOut, caller: caller)
            } else if asked.everywhere {
                end(nil, of: asked.user, nowMs: nowMs, then: .loggedOut, caller: caller)
            } else {
                // The token may have expired on its way here, and the login's refresh token lives longer.
                let lifetimeS = max(asked.expiresAtS, nowS) - nowS
                end(
                    asked.login, of: asked.user, nowMs: nowMs,
                    lifetimeS: max(lifetimeS, Self.refreshLifetimeS),
                    then: .loggedOut, caller: caller)
            }
            return nil
        case .renew(let claims):
            let nowS = nowMs / 1000
            let lifetimeS = Self.refreshLifetimeS
            let renewal = settings.shared.ends.read {
                $0.renew(claims, nowS: nowS, lifetimeS: lifetimeS)
            }
            switch renewal {
            case .ended: return .notRenewed
            case .tooMany: return .tooManyLogins
            case .reused:
                end(
                    claims.login, of: claims.subject, nowMs: nowMs,
                    lifetimeS: max(tokenLifetimeS, lifetimeS), then: .notRenewed, caller: caller)
            case .renewed(let end, let next):
                let tokens = tokens(
                    for: claims.subject, claims.name, login: claims.login, next: next, nowMs: nowMs)
                store(end, nowS: nowS, then: .opened(tokens), caller: caller)
            }
            return nil
        case .admitLocalAdmin:
            let id = Randomness.identifier().forLocalAdmin
            return .accepted(token: token(for: .admin, .admin, token: id, nowMs: nowMs))
        case .list(let place, let limit):
            return .users(page(from: place, limit: min(max(1, limit), Self.usersPerPageMax)))
        case .change(let name, let state):
            guard let account = logins.account(named: name), account.state != .deleted else {
                return .noSuchUser
            }
            guard let changed = logins.account(account, becoming: state) else { return .busy }
            if changed == account { return .user(account) }
            store(changed, then: .adopt(changed, caller: caller))
            return nil
        }
    }

    private mutating func store(_ account: Account, then step: AccountStep) {
        var name: [UInt8] = []
        account.name.append(to: &name)
        append(ReservedTable.accounts, name, account.encoded, usesReserve: true, then: step)
    }

    /// Revokes one login, or all logins of a user. `lifetimeS` is the longest lifetime of their
    /// tokens. The answer waits until the revocation is stored.
    public mutating func end(
        _ login: Identifier?, of user: Identifier, nowMs: UInt64,
        lifetimeS: UInt64 = Token.lifetimeMaxS, isBan: Bool = false, then answer: LoginAnswer,
        caller: UInt64
    ) {
        let nowS = nowMs / 1000
        let end = settings.shared.ends.read {
            $0.end(login: login, of: user, nowS: nowS, lifetimeS: lifetimeS)
        }
        store(end, nowS: nowS, isBan: isBan, then: answer, caller: caller)
    }

    /// Applies `end` at once, and stores it.
    private mutating func store(
        _ end: EndedLogins.End, nowS: UInt64, isBan: Bool = false, then answer: LoginAnswer,
        caller: UInt64
    ) {
        let keptS =
            switch end {
            case .one(let login), .renewed(let login, _): login.untilS - nowS
            case .application(let revocation): revocation.untilS - nowS
            // It must be kept until the longest-lived token has expired.
            case .all: Token.lifetimeMaxS + Token.clockSkewMaxS
            }
        let replaced = settings.shared.ends.apply(end, nowS: nowS)
        append(
            ReservedTable.logins, Array(end.identifier.text.utf8), end.encoded,
            ttlMs: Int64(keptS) * 1000, usesReserve: isBan, then: .answer(answer, caller: caller))
        needless[lastStep] = replaced
    }

    private mutating func append(
        _ table: TableNumber, _ key: [UInt8], _ value: [UInt8], ttlMs: Int64 = 0,
        usesReserve: Bool, then step: AccountStep
    ) {
        lastStep += 1
        steps[lastStep] = step
        records.append(
            AccountRecord(
                serial: lastStep, table: table, key: key, value: value, onlyNew: false,
                ttlMs: ttlMs, usesReserve: usesReserve))
    }

    /// Runs the next step after the store has written or refused a `AccountRecord`. False: the serial
    /// belongs to an account that `Logins` created.
    mutating func stepEnded(_ serial: UInt64, isStored: Bool, nowMs: UInt64) -> Bool {
        guard let step = steps.removeValue(forKey: serial) else { return false }
        switch step {
        case .adopt(let account, let caller):
            logins.changeEnded(account.name)
            guard isStored else {
                ready.append((caller, .busy))
                break
            }
            adopt(account)
            if account.state == .active {
                ready.append((caller, .user(account)))
            } else {
                end(
                    nil, of: account.id, nowMs: nowMs, isBan: true, then: .user(account),
                    caller: caller)
            }
        case .answer(let answer, let caller): ready.append((caller, isStored ? answer : .busy))
        }
        return true
    }

    private func page(from place: Int, limit: Int) -> [UInt8] {
        let accounts = logins.accounts(from: place, limit: limit)
        return JSONText([
            "users": accounts.map { JSONText(unchecked: $0.shown) },
            "cursor": accounts.count == limit ? "\(place + limit)" : nil,
        ]).bytes
    }
}

extension Account {
    /// The account as JSON, for its own user.
    public var shownToUser: [UInt8] {
        JSONText([
            "id": id.text, "email": email.map { JSONText(string: $0.text) } ?? JSONText.null,
            "username": name.text, "is_active": state == .active,
            "created_at": HTTPDate.rfc3339(epochMs: createdAtMs),
        ]).bytes
    }

    /// The admin's account as JSON. The admin has no stored record.
    static var shownAdmin: [UInt8] {
        JSONText([
            "id": Identifier.admin.text, "email": JSONText.null, "username": "admin",
            "is_active": true, "created_at": HTTPDate.rfc3339(epochMs: 0),
        ]).bytes
    }

    /// The account as JSON, for the admin.
    public var shown: [UInt8] {
        JSONText([
            "name": name.text, "id": id.text, "is_active": state == .active,
            "is_deleted": state == .deleted ? true : nil,
            "created_at": HTTPDate.rfc3339(epochMs: createdAtMs),
        ]).bytes
    }
}
