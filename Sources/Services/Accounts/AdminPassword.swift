import Glibc
public import Identity
public import Machine
import Safety

/// Notices a start with another `ADMIN_PASSWORD`.
///
/// A node accepts only the logins with the tag of its own password, which needs no stored state.
/// A change also revokes all logins of the admin. That reaches the other nodes of a cluster, and
/// still holds if the old password comes back.
///
/// The node hashes the password after it is ready, because that shortens the start. A lookup of the
/// admin's logins waits for `check`.
public final class AdminPassword: Sendable {
    /// The content of the file.
    private struct LastStart: Equatable {
        var tag: AdminPasswordTag
        /// The last change has revoked the logins up to this time. It is kept here because a
        /// crash may come before the revocation is in the journal.
        var revokedUpToS: UInt64
    }

    private struct State {
        /// Under the signing key, and then under `JWT_SECRET_OLD`. nil: not hashed yet.
        var tags: [AdminPasswordTag]?
        /// Set once the stored revocations are loaded, until the tags are compared with the last start's.
        var storeRevocation: Callback<@Sendable () -> Void>?
    }

    private let path: String
    private let password: [UInt8]
    private let signingKeys: [[UInt8]]
    private let cost: PasswordHash.Cost
    private let revocations: RevocationRegistry
    private let log: Logger
    private let state = Guarded(State())

    /// From here on, the node accepts only those logins of the admin that this password has made.
    /// nil: the node has no password.
    public init?(_ settings: AccountSettings, directory: String, log: Logger) {
        guard let password = settings.adminPassword else { return nil }
        self.password = password
        path = directory + "/admin-tag"
        signingKeys = [settings.jwtKey, settings.formerKey].compactMap(\.self)
        cost = settings.logins.cost == .weakest ? .weakest : AdminPasswordTag.cost
        revocations = settings.shared.revocations
        self.log = log
        revocations.beforeEachLookupOfAdmin { [self] in check() }
    }

    /// Call when the stored revocations are loaded. If the password has changed, this or the next
    /// `check` calls `storeRevocation`, on any thread.
    public func didLoadRevocations(storeRevocation: @escaping @Sendable () -> Void) {
        state.withLock { state in
            guard let tags = state.tags else {
                state.storeRevocation = Callback(storeRevocation)
                return
            }
            // The admin has come during the loading, and may have sessions.
            guard let end = revocationIfChanged(to: tags) else { return }
            _ = revocations.apply(end, nowS: Clock.wallMs() / 1000)
            storeRevocation()
        }
    }

    /// Hashes the password, and revokes the admin's logins if it has changed. Each is done once; blocks.
    public func check() {
        state.withLock { state in
            let tags = state.tags ?? hashPassword()
            state.tags = tags
            guard let store = state.storeRevocation.take(), let end = revocationIfChanged(to: tags)
            else { return }
            revocations.applyBeforeFirstLookup(end, nowS: Clock.wallMs() / 1000)
            store.invoke()
        }
    }

    /// The latest revocation of all logins of the admin, which may be another node's by now.
    public var revocation: EndedLogins.End {
        .all(user: .admin, issuedUpToS: revocations.loggedOutS(of: .admin))
    }

    /// Gives the tags to the registry too. Empty: the hash has failed.
    private func hashPassword() -> [AdminPasswordTag] {
        let tags = signingKeys.compactMap { [password] key -> AdminPasswordTag? in
            guard let secret = Secret(password.bytes) else { return nil }
            return try? AdminPasswordTag(of: secret, signingKey: key, cost: cost)
        }
        guard tags.count == signingKeys.count else {
            log.error(
                "ADMIN_PASSWORD could not be hashed, so the admin's earlier logins are refused",
                ("hint", "give the node more memory, and restart it"))
            let random = UInt32(truncatingIfNeeded: Randomness.identifier().low)
            revocations.setAdminTags([AdminPasswordTag(key: 0, password: random)])
            return []
        }
        revocations.setAdminTags(tags)
        return tags
    }

    /// Notes the tags in the file. Returns a revocation that is not stored yet.
    private func revocationIfChanged(to tags: [AdminPasswordTag]) -> EndedLogins.End? {
        guard let tag = tags.first else { return nil }
        let nowS = Clock.wallMs() / 1000
        let last = readLastStart()
        let loggedOutS = revocations.loggedOutS(of: .admin)
        var start = LastStart(tag: tag, revokedUpToS: last?.revokedUpToS ?? 0)
        if let last, tags.contains(where: { $0.hasSameKeyButOtherPassword(as: last.tag) }) {
            log.info("ADMIN_PASSWORD has changed, so all logins of the admin end")
            start.revokedUpToS = max(nowS, loggedOutS + 1)
        }
        if start != last { write(start) }
        guard start.revokedUpToS > loggedOutS, start.revokedUpToS > nowS - Token.lifetimeMaxS
        else { return nil }
        return .all(user: .admin, issuedUpToS: start.revokedUpToS)
    }

    private func readLastStart() -> LastStart? {
        let bytes: [UInt8]
        do throws(SystemError) {
            bytes = try FileBytes.read(path, bytesMax: 64)
        } catch {
            if error.code != ENOENT { warnOfFileError("\(error)") }
            return nil
        }
        let fields = String(decoding: bytes, as: UTF8.self).split(whereSeparator: \.isWhitespace)
        guard fields.count == 3, let key = UInt32(fields[0]), let password = UInt32(fields[1]),
            let revokedUpToS = UInt32(fields[2])
        else {
            warnOfFileError("\(path) is damaged")
            return nil
        }
        return LastStart(
            tag: AdminPasswordTag(key: key, password: password), revokedUpToS: UInt64(revokedUpToS))
    }

    /// A full disk must not keep the node down.
    private func write(_ start: LastStart) {
        let text = "\(start.tag.key) \(start.tag.password) \(start.revokedUpToS)\n"
        do throws(SystemError) {
            try FileBytes.replace(path, with: Array(text.utf8))
        } catch {
            warnOfFileError("\(error)")
        }
    }

    private func warnOfFileError(_ error: String) {
        log.warn(
            "a change of ADMIN_PASSWORD may end the admin's logins only on this node",
            ("error", error), ("hint", "after a change, send all: true to POST /logout"))
    }
}
