import Identity
import Keyspace
import Machine
import Wire

/// An internal record that `AccountDesk` needs to store. `storeEnded` reports the result.
struct DeskRecord {
    let serial: UInt64
    let table: TableNumber
    let key: [UInt8]
    let value: [UInt8]
    let onlyNew: Bool
    /// 0: it does not expire.
    var ttlMs: Int64 = 0
}

/// An account operation other than a login, for `AccountDesk`.
enum AccountOrder: BitwiseCopyable {
    case logOut(LogOut)
    /// A refresh token that verified.
    case renew(Claims)
    case list(from: Int, limit: Int)
    case change(UserName, Account.State)
}

/// Ends the client's own login, or all logins of the user.
struct LogOut: BitwiseCopyable {
    let login: Identifier
    let user: Identifier
    /// When the login's token expires.
    let expiresAtS: UInt64
    let everywhere: Bool
    /// The value of `LoginEnds.changes` when the token was accepted.
    let endsSeen: Int
}

/// What `AccountDesk` does after a record is stored.
enum DeskStep {
    /// Applies the changed account. Its logins are revoked, unless it was made active.
    case adopt(Account, asker: UInt64)
    /// Sends the answer that waited for the record.
    case answer(LoginAnswer, asker: UInt64)
}

/// Administers accounts and ends logins. Each change is stored before it is acknowledged.
extension AccountDesk {
    /// The most users on one page.
    static let usersPerPageMax = 1000

    /// nil: `nextAnswer` will have the answer.
    mutating func carryOut(_ order: AccountOrder, asker: UInt64, nowMs: UInt64) -> LoginAnswer? {
        switch order {
        case .logOut(let asked):
            let nowS = nowMs / 1000
            if let end = endOfAll(asked) {
                store(end, nowS: nowS, then: .loggedOut, asker: asker)
            } else if asked.everywhere {
                end(nil, of: asked.user, nowMs: nowMs, then: .loggedOut, asker: asker)
            } else {
                // The token may have expired on its way here, and the login's refresh token lives longer.
                let lifetimeS = max(asked.expiresAtS, nowS) - nowS
                end(
                    asked.login, of: asked.user, nowMs: nowMs,
                    lifetimeS: max(lifetimeS, Self.refreshLifetimeS),
                    then: .loggedOut, asker: asker)
            }
            return nil
        case .renew(let claims):
            switch settings.shared.ends.renew(claims, nowS: nowMs / 1000) {
            case .ended: return .notRenewed
            case .reused(let end): store(end, nowS: nowMs / 1000, then: .notRenewed, asker: asker)
            case .renewed(let end):
                let tokens = tokens(
                    for: claims.subject, claims.name, login: claims.login, nowMs: nowMs)
                store(end, nowS: nowMs / 1000, then: .opened(tokens), asker: asker)
            }
            return nil
        case .list(let place, let limit):
            return .users(page(from: place, limit: min(max(1, limit), Self.usersPerPageMax)))
        case .change(let name, let state):
            guard let account = logins.account(named: name), account.state != .deleted else {
                return .noSuchUser
            }
            guard let changed = logins.account(account, becoming: state) else { return .busy }
            if changed == account { return .user(account) }
            store(changed, then: .adopt(changed, asker: asker))
            return nil
        }
    }

    private mutating func store(_ account: Account, then step: DeskStep) {
        var name: [UInt8] = []
        account.name.append(to: &name)
        append(ReservedTable.accounts, name, account.encoded, then: step)
    }

    /// Revokes one login, or all logins of a user. `lifetimeS` is the longest lifetime of their
    /// tokens. The answer waits until the revocation is stored.
    mutating func end(
        _ login: Identifier?, of user: Identifier, nowMs: UInt64,
        lifetimeS: UInt64 = Token.lifetimeMaxS, then answer: LoginAnswer, asker: UInt64
    ) {
        let nowS = nowMs / 1000
        let end = settings.shared.ends.end(
            login: login, of: user, nowS: nowS, lifetimeS: lifetimeS)
        store(end, nowS: nowS, then: answer, asker: asker)
    }

    /// Finds a revocation of all the user's logins that happened while this logout was in flight.
    /// Revoking them again would date the user's next token a second further into the future.
    private func endOfAll(_ asked: LogOut) -> EndedLogins.End? {
        var seen = asked.endsSeen
        for case .login(let end) in settings.shared.ends.takeNew(since: &seen) ?? [] {
            if case .all(asked.user, _) = end { return end }
        }
        return nil
    }

    private mutating func store(
        _ end: EndedLogins.End, nowS: UInt64, then answer: LoginAnswer, asker: UInt64
    ) {
        // A revocation of all logins must be kept until the longest-lived token has expired.
        var keptS = Token.lifetimeMaxS + Token.clockSkewMaxS
        if case .one(_, let untilS) = end { keptS = untilS - nowS }
        var key: [UInt8] = []
        end.identifier.append(to: &key)
        append(
            ReservedTable.logins, key, end.encoded, ttlMs: Int64(keptS) * 1000,
            then: .answer(answer, asker: asker))
    }

    private mutating func append(
        _ table: TableNumber, _ key: [UInt8], _ value: [UInt8], ttlMs: Int64 = 0,
        then step: DeskStep
    ) {
        lastStep += 1
        steps[lastStep] = step
        records.append(
            DeskRecord(
                serial: lastStep, table: table, key: key, value: value, onlyNew: false,
                ttlMs: ttlMs))
    }

    /// Runs the next step after the store has written or refused a `DeskRecord`. False: the serial
    /// belongs to an account that `Logins` created.
    mutating func stepEnded(_ serial: UInt64, isStored: Bool, nowMs: UInt64) -> Bool {
        guard let step = steps.removeValue(forKey: serial) else { return false }
        switch step {
        case .adopt(let account, let asker):
            logins.changeEnded(account.name)
            guard isStored else {
                ready.append((asker, .busy))
                break
            }
            adopt(account)
            if account.state == .active {
                ready.append((asker, .user(account)))
            } else {
                end(nil, of: account.id, nowMs: nowMs, then: .user(account), asker: asker)
            }
        case .answer(let answer, let asker): ready.append((asker, isStored ? answer : .busy))
        }
        return true
    }

    private func page(from place: Int, limit: Int) -> [UInt8] {
        var text = Array("{\"users\":[".utf8)
        let accounts = logins.accounts(from: place, limit: limit)
        for account in accounts {
            if account != accounts.first { text.append(UInt8(ascii: ",")) }
            text += account.shown
        }
        text += Array("]".utf8)
        if accounts.count == limit { text += Array(",\"cursor\":\"\(place + limit)\"".utf8) }
        return text + Array("}".utf8)
    }
}

extension Account {
    /// The account as JSON, for its own user.
    var shownToUser: [UInt8] {
        let address = email.map { "\"\(String(decoding: $0.text, as: UTF8.self))\"" } ?? "null"
        return Array(
            """
            {"id":"\(id.text)","email":\(address),"username":"\(name.text)",\
            "is_active":\(state == .active),"created_at":\(createdAtMs)}
            """.utf8)
    }

    /// The admin's account as JSON. The admin has no stored record.
    static var shownAdmin: [UInt8] {
        Array(
            """
            {"id":"\(Identifier.admin.text)","email":null,"username":"admin","is_active":true,\
            "created_at":0}
            """.utf8)
    }

    /// The account as JSON, for the admin. Names need no escapes.
    var shown: [UInt8] {
        var text = Array("{\"name\":\"\(name.text)\",\"id\":\"\(id.text)\",\"is_active\":".utf8)
        text += Array((state == .active ? "true" : "false").utf8)
        if state == .deleted { text += Array(",\"is_deleted\":true".utf8) }
        return text + Array(",\"created_at\":\(createdAtMs)}".utf8)
    }
}
