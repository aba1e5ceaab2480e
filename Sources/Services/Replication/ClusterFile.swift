public import Cluster
import Glibc
public import Journal
public import Keyspace
public import Machine
import Safety

/// What a node remembers of its cluster between two runs: one small file in `--dir`, replaced as a
/// whole.
///
/// The file describes only durable state. The records are in the shards' journals.
public struct ClusterFile: Equatable, Sendable {
    static let name = "cluster"
    private static let signature = Array("NTLCLUS2".utf8)
    private static let olderSignature = Array("NTLCLUS1".utf8)

    var clusterID = ""
    public var origin: Origin = 0
    /// Signs the tokens of all nodes.
    public var signingKey: [UInt8] = []
    var membership = Membership()
    /// The sequence of the membership document in the engine's stream.
    var membersSequence: UInt64 = 0
    /// The engines of removed members that NATS may still count. Each keeps a new one from getting
    /// its copy of the streams.
    var formerEngines: [String] = []

    /// The number of the last run that took part in the cluster.
    var epoch: UInt32 = 0
    /// The first full copy of the records has not arrived yet.
    public internal(set) var isNew = false
    var hasPendingRelay = false
    /// The last local change that is on the disk.
    var last = Mark(0, 0)
    /// The mark and the stamp up to which the engine has stored all local changes.
    var stored = Mark(0, 0)
    var storedSequence: UInt64 = 0
    var storedStamp = Stamp(rawValue: 0)
    var cursors: [Origin: Cluster.Cursor] = [:]
    var claim = Stamp(rawValue: 0)
    var complete = Stamp(rawValue: 0)
    public var reserved = Stamp(rawValue: 0)
    var copied = Stamp(rawValue: 0)
    var horizon = Stamp(rawValue: 0)
    /// The last message of the strong log that is on the disk. Later ones have greater stamps.
    var committed = LogPosition.start
    public internal(set) var committedStamp = Stamp(rawValue: 0)
    /// The journals were synced up to here. The file would claim records that shorter ones lack.
    public internal(set) var journalEnds = JournalEnds()
    /// The members have started empty engines, and this node may still lack records of the others.
    public internal(set) var isRegrouping = false
    /// The cluster's options. Records of CONFIG SET override them.
    public var rules: [String] = []
    /// Identifies the directory's lock file, and so shows a copy of the directory. Empty: not known.
    var lock = ""
    /// Why this directory must not start again, and the cure; empty if it may.
    public internal(set) var refusal = ""
    /// The node is the last survivor and runs as a single node. It keeps the key and the options,
    /// and tells former members of their removal.
    var isAlone = false
    /// The map, and the groups that the disk has.
    var inventory: Inventory?

    /// The node belongs to a cluster. Otherwise it is the last survivor of one.
    public var isMember: Bool { !isAlone }

    /// The directory may lack the records of some groups.
    public var hasOnlyPart: Bool { inventory != nil && !isAlone }

    // MARK: Starting again

    /// The state at startup. Cursors are saved after their records, so the disk may hold records
    /// beyond a cursor, up to the end of each followed epoch.
    var recovered: Replica.Recovered {
        var found = Replica.Recovered()
        found.last = last
        found.stored = stored
        found.storedSequence = storedSequence
        found.cursors = isNew ? [:] : cursors
        found.point = Replica.SyncPoint(claim: claim, complete: complete, reserved: reserved)
        found.copied = copied
        found.horizon = horizon
        found.isNew = isNew
        found.hasPendingRelay = hasPendingRelay || isNew && !cursors.isEmpty
        found.repeats = !isNew && epoch > 1
        found.inventory = inventory
        return found
    }

    // MARK: The file

    private var packed: [UInt8] {
        var packer = Packer()
        packer.put(clusterID)
        packer.put(origin)
        packer.put(signingKey)
        packer.put(membership.packed)
        packer.put(membersSequence)
        packer.put(epoch)
        packer.put(isNew)
        packer.put(hasPendingRelay)
        packer.put(last)
        packer.put(stored)
        packer.put(storedSequence)
        packer.put(storedStamp)
        packer.put(UInt32(cursors.count))
        for (origin, cursor) in cursors.sorted(by: { $0.key < $1.key }) {
            packer.put(origin)
            packer.put(cursor)
        }
        for stamp in [claim, complete, reserved, copied, horizon] { packer.put(stamp) }
        packer.put(committed.sequence)
        packer.put(committedStamp)
        packer.put(isRegrouping)
        packer.put(texts: rules)
        packer.put(lock)
        packer.put(refusal)
        packer.put(isAlone)
        packer.put(texts: formerEngines)
        packer.put(committed.hash)
        packer.put(journalEnds.epoch)
        packer.put(UInt32(journalEnds.positions.count))
        for position in journalEnds.positions { packer.put(position) }
        inventory?.pack(into: &packer)
        return Self.appendingChecksum(to: Self.signature + packer.bytes)
    }

    private static func appendingChecksum(to bytes: [UInt8]) -> [UInt8] {
        var packer = Packer()
        packer.bytes = bytes
        packer.put(checksum(of: bytes.bytes))
        return packer.bytes
    }

    private init?(packed bytes: [UInt8]) {
        let body = Array(bytes.dropLast(MemoryLayout<UInt32>.size))
        guard body.starts(with: Self.signature), Self.appendingChecksum(to: body) == bytes else {
            return nil
        }
        var from = Unpacker(body[Self.signature.count...])
        clusterID = from.readText()
        origin = from.read(Origin.self)
        signingKey = from.readBytes()
        guard let membership = Membership(packed: from.readBytes()) else { return nil }
        self.membership = membership
        membersSequence = from.read(UInt64.self)
        epoch = from.read(UInt32.self)
        isNew = from.readFlag()
        hasPendingRelay = from.readFlag()
        last = from.readMark()
        stored = from.readMark()
        storedSequence = from.read(UInt64.self)
        storedStamp = from.readStamp()
        for _ in 0..<from.readCount(bytesMin: 41) {
            let origin = from.read(Origin.self)
            cursors[origin] = from.readCursor()
        }
        claim = from.readStamp()
        complete = from.readStamp()
        reserved = from.readStamp()
        copied = from.readStamp()
        horizon = from.readStamp()
        committed.sequence = from.read(UInt64.self)
        committedStamp = from.readStamp()
        isRegrouping = from.readFlag()
        rules = from.readTexts()
        lock = from.readText()
        refusal = from.readText()
        isAlone = from.readFlag()
        formerEngines = from.readTexts()
        committed.hash = from.read(UInt64.self)
        journalEnds.epoch = from.read(UInt64.self)
        journalEnds.positions = (0..<from.readCount(bytesMin: 8)).map { _ in
            from.read(UInt64.self)
        }
        if from.remainingBytes > 0 {
            guard let inventory = Inventory(from: &from) else { return nil }
            self.inventory = inventory
        }
        guard from.isValid, from.remainingBytes == 0, origin > 0 else { return nil }
    }

    init() {}

    /// nil: the node never belonged to a cluster.
    public static func read(in directory: String) throws(SystemError) -> ClusterFile? {
        let path = directory + "/" + name
        let bytes: [UInt8]
        do throws(SystemError) { bytes = try FileBytes.read(path, followsLink: false) } catch {
            guard error.code == ENOENT else { throw error }
            return nil
        }
        guard !bytes.starts(with: olderSignature) else {
            throw SystemError(
                "read \(path)", EPROTO,
                hint: "it was made by \(Damage.olderVersion); take a backup with that version, "
                    + "and restore it into an empty --dir with this one")
        }
        guard let file = ClusterFile(packed: bytes) else {
            throw SystemError(
                "read \(path)", EBADMSG,
                hint: "the file is damaged, or of a later version; \(Damage.replaceMember)")
        }
        return file
    }

    /// Replaces the file. It is on the disk when this returns.
    func write(in directory: String) throws(SystemError) {
        try FileBytes.replace(directory + "/" + Self.name, with: packed)
    }
}
