import Keyspace
public import Cluster

/// Says which records of a backup's part count: those of spread tables in these groups. The first
/// part also has all other tables.
public struct PartLabel {
    public let groups: GroupSet
    /// See `Placement.exceptions`.
    public let exceptions: Set<[UInt8]>

    public init(groups: GroupSet, exceptions: Set<[UInt8]>) {
        self.groups = groups
        self.exceptions = exceptions
    }

    public var encoded: [UInt8] {
        var packer = Packer()
        packer.put(groups.rawValue)
        packer.put(texts: exceptions.map { String(decoding: $0, as: UTF8.self) }.sorted())
        return packer.bytes
    }

    public init?(encoded: [UInt8]) {
        var read = Unpacker(encoded)
        groups = GroupSet(rawValue: read.read(UInt128.self))
        exceptions = Set(read.readTexts().map { Array($0.utf8) })
        guard read.isValid else { return nil }
    }
}
