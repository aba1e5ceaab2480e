/// The files in a node's directory.
///
/// ```
/// manifest                                which of the files below count
/// storage.db                              the snapshot
/// journal/<epoch>-<shard>-<sequence>.log  the journals, a writer and its segments each
/// ```
///
/// A file that is being written has the suffix `.new` until it is complete.
public enum FileNames {
    public static let manifest = "manifest"
    public static let snapshot = "storage.db"
    public static let journals = "journal"
    /// In a backup, and in a directory that was restored from one. The journal does not read it.
    public static let options = "options"
    /// The folder with the bytes of users' files. The journal does not read it, but a backup has it.
    public static let files = "files"
    public static let temporarySuffix = ".new"
    public static let temporarySnapshot = snapshot + temporarySuffix

    public static func segmentPath(epoch: UInt64, shard: Int, sequence: UInt32) -> String {
        "\(journals)/\(epoch)-\(shard)-\(sequence).log"
    }

    static func belongsInBackup(_ path: String) -> Bool {
        [manifest, snapshot, options].contains(path)
            || path.hasPrefix(files + "/") && isFileVersionName(path.dropFirst(files.count + 1))
            || path.hasPrefix(journals + "/")
                && parseSegmentName(String(path.dropFirst(journals.count + 1))) != nil
    }

    static func isFileVersionName(_ name: Substring) -> Bool {
        name.utf8.count == 32 && name.utf8.allSatisfy { $0 &- 0x30 < 10 || $0 &- 0x61 < 6 }
    }

    /// Parses a segment's file name, without its directory; nil for any other file.
    static func parseSegmentName(_ name: String) -> (epoch: UInt64, shard: Int, sequence: UInt32)? {
        guard name.hasSuffix(".log") else { return nil }
        let parts = name.dropLast(4).split(separator: "-", omittingEmptySubsequences: false)
        guard parts.count == 3, let epoch = UInt64(parts[0]), let shard = Int(parts[1]),
            let sequence = UInt32(parts[2]),
            segmentPath(epoch: epoch, shard: shard, sequence: sequence) == "\(journals)/\(name)"
        else { return nil }
        return (epoch, shard, sequence)
    }
}

/// Identifies one run of one node, from its start to its end.
public struct Epoch: Hashable, Sendable {
    /// The node's permanent id: 16 random bytes.
    public var node: NodeID
    /// 1, 2, 3… for each start.
    public var number: UInt64
    /// A secret random value that seeds every checksum in the run's journals. So a client cannot
    /// craft a value that recovery would mistake for a frame.
    public var salt: UInt64
    /// How many shards the run has: the number of journals.
    public var shards: Int

    public init(node: NodeID, number: UInt64, salt: UInt64, shards: Int) {
        self.node = node
        self.number = number
        self.salt = salt
        self.shards = shards
    }
}

public struct NodeID: Hashable, Sendable, BitwiseCopyable {
    public var high: UInt64
    public var low: UInt64

    public init(high: UInt64, low: UInt64) {
        self.high = high
        self.low = low
    }
}
