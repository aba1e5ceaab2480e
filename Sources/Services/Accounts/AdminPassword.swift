import Glibc
public import Identity
public import Machine
import Safety

/// Notices a start with another `ADMIN_PASSWORD`.
///
/// A node accepts only the logins with the tag of its own password, which needs no stored state.
/// A change also revokes all logins of the admin. That reaches the other nodes of a cluster, and
/// still holds if the old password comes back.
public struct AdminPassword: Sendable {
    /// The content of the file.
    private struct LastStart: Equatable {
        var tag: AdminPasswordTag
        /// The last change has revoked the logins up to this time. It is kept here because a
        /// crash may come before the revocation is in the journal.
        var revokedUpToS: UInt64
    }

    private let path: String
    private let revocations: RevocationRegistry
    private let log: Logger
    /// Under the signing key, and then under `JWT_SECRET_OLD`. Empty without a password.
    private var tags: [AdminPasswordTag] = []

    /// From here on, the node accepts only those logins of the admin that this password has made.
    public init(_ settings: AccountSettings, directory: String, log: Logger) throws(SystemError) {
        path = directory + "/admin-tag"
        revocations = settings.shared.revocations
        self.log = log
        guard let password = settings.adminPassword, let secret = Secret(password.bytes) else {
            return
        }
        let cost = settings.logins.cost == .weakest ? .weakest : AdminPasswordTag.cost
        for case let key? in [settings.jwtKey, settings.formerKey] {
            guard let tag = try? AdminPasswordTag(of: secret, signingKey: key, cost: cost) else {
                throw SystemError("hash ADMIN_PASSWORD", ENOMEM, hint: "give the node more memory")
            }
            tags.append(tag)
        }
        revocations.setAdminTags(tags)
    }

    /// Call when the stored revocations are loaded, and before the node is ready: from then on, the
    /// operator relies on the change. True: the caller must store `revocation`.
    public func revokeLoginsIfChanged(nowS: UInt64) -> Bool {
        guard let tag = tags.first else { return false }
        let last = readLastStart()
        let loggedOutS = revocations.loggedOutS(of: .admin)
        var start = LastStart(tag: tag, revokedUpToS: last?.revokedUpToS ?? 0)
        if let last, tags.contains(where: { $0.hasSameKeyButOtherPassword(as: last.tag) }) {
            log.info("ADMIN_PASSWORD has changed, so all logins of the admin end")
            // A login that follows a revocation within its second has the next second as its time.
            start.revokedUpToS = max(nowS, loggedOutS + 1, last.revokedUpToS + 1)
        }
        if start != last { write(start) }
        guard start.revokedUpToS > loggedOutS, start.revokedUpToS > nowS - Token.lifetimeMaxS
        else { return false }
        // The records that this makes needless expire by themselves.
        _ = revocations.apply(.all(user: .admin, issuedUpToS: start.revokedUpToS), nowS: nowS)
        return true
    }

    /// The latest revocation of all logins of the admin, which may be another node's by now.
    public var revocation: EndedLogins.End {
        .all(user: .admin, issuedUpToS: revocations.loggedOutS(of: .admin))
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
