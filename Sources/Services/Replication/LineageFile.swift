import Glibc
import Machine

/// The name under which a single node owns an outbox. A cluster that the node founds takes it as
/// its `ClusterID.lineage`, so the outbox stays with it. A backup does not have the file.
public enum LineageFile {
    public static let name = "lineage"

    /// nil: the node has never had an outbox.
    static func read(in directory: String) throws(SystemError) -> String? {
        let path = directory + "/" + name
        let bytes: [UInt8]
        do throws(SystemError) { bytes = try FileBytes.read(path, followsLink: false) } catch {
            guard error.code == ENOENT else { throw error }
            return nil
        }
        let lineage = String(decoding: bytes, as: UTF8.self)
        guard lineage.count == digits, lineage.allSatisfy(\.isHexDigit) else {
            throw SystemError(
                "read \(path)", EBADMSG,
                hint: "the file is damaged: delete it, and run needletail migrate")
        }
        return lineage
    }

    static func create(in directory: String) throws(SystemError) -> String {
        let lineage = String(JoinMessages.uniqueName().prefix(digits))
        try FileBytes.replace(directory + "/" + name, with: Array(lineage.utf8))
        return lineage
    }

    /// Few, because every message of a cluster carries its id.
    static let digits = 16
}
