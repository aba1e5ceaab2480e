import Glibc
import Machine

extension ServiceSettings {
    /// The users that systemd makes up for `DynamicUser=yes`.
    private static let dynamicUsers: ClosedRange<uid_t> = 61_184...65_519

    /// Call before a secret of the service is sent. While the service is down, any user of the
    /// machine can listen on its port.
    public func verifyPortOwner(host: String, port: UInt16) throws(AccessFailure) {
        guard let directory = self["NEEDLETAIL_DIR"] else { return }
        var status = stat()
        let owner = unsafe stat(directory, &status) == 0 ? status.st_uid : 0
        let users = Self.users(listeningOn: port)
        let trusted = [0, geteuid(), owner]
        if users.contains(where: { trusted.contains($0) || Self.dynamicUsers.contains($0) }) {
            return
        }
        throw AccessFailure(
            users.isEmpty
                ? "nobody answers at \(host):\(port): try sudo systemctl start needletail"
                : "a program of user \(users[0]) has the service's port \(port): see sudo ss -ltnp")
    }

    private static func users(listeningOn port: UInt16) -> [uid_t] {
        let tables = ["tcp", "tcp6"].compactMap { try? FileBytes.read("/proc/self/net/\($0)") }
        return tables.flatMap { $0.split(separator: 0x0A) }.compactMap { line in
            // "0: ADDRESS:PORT PEER STATE QUEUES TIMER RETRIES UID …", and 0A is the state LISTEN.
            let fields = line.split(separator: 0x20).map { String(decoding: $0, as: UTF8.self) }
            guard fields.count > 7, fields[3] == "0A",
                UInt16(fields[1].suffix(4), radix: 16) == port
            else { return nil }
            return uid_t(fields[7])
        }
    }
}
