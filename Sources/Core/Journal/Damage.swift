/// Corruption that a power cut cannot explain. The node refuses to start.
public struct Damage: Error, Hashable, Sendable, CustomStringConvertible {
    /// Relative to the node's directory.
    public var file: String
    public var offset: Int
    /// Describes the damage. It follows the file and offset in the error message.
    public var what: String
    /// The remedy to suggest to the operator.
    public var remedy: String

    public init(_ file: String, at offset: Int, _ what: String, remedy: String = Damage.salvage) {
        self.file = file
        self.offset = offset
        self.what = what
        self.remedy = remedy
    }

    /// The file is of a format that this version does not read.
    init(_ file: String, version: UInt32, expected: UInt32) {
        let (writer, remedy) =
            version > expected
            ? ("a newer version", Damage.newer)
            : (Damage.olderVersion, Damage.older)
        self.init(file, at: 8, "it was made by \(writer) (format \(version))", remedy: remedy)
    }

    public static let salvage =
        "restore the directory from a backup, or salvage what can be read with "
        + "'needletail check DIR --repair OUT'"
    /// For a member of a cluster. A backup or a salvaged copy could not join again.
    public static let replaceMember =
        "the other nodes have the records: move this directory aside, and start the node with an "
        + "empty --dir and the address of another node"
    static let newer = "start it with the version that wrote it, or a newer one"
    /// Those versions were never published.
    public static let olderVersion = "a version before 1.3.0, whose data this one does not read"
    public static let older =
        "run 'needletail export' of that version, and import the file into an empty --dir"

    /// The same damage, in the directory of a cluster's member.
    public var ofMember: Damage {
        remedy == Self.salvage ? Damage(file, at: offset, what, remedy: Self.replaceMember) : self
    }

    public var description: String { "\(file) at byte \(offset): \(what); \(remedy)" }
}

/// Why a directory can't be read.
public enum JournalFailure: Error, Hashable, Sendable, CustomStringConvertible {
    case damage(Damage)
    case disk(DiskFailure)

    public var description: String {
        switch self {
        case .damage(let damage): damage.description
        case .disk(let failure): failure.description
        }
    }
}

/// Runs disk calls and wraps their failure in a `JournalFailure`.
func wrappingDiskFailure<Result>(_ calls: () throws(DiskFailure) -> Result) throws(JournalFailure)
    -> Result
{
    do throws(DiskFailure) { return try calls() } catch { throw .disk(error) }
}

/// Runs a parser and wraps its `Damage` in a `JournalFailure`.
func wrappingDamage<Result>(_ reading: () throws(Damage) -> Result) throws(JournalFailure) -> Result
{
    do throws(Damage) { return try reading() } catch { throw .damage(error) }
}

/// A journal tail that was torn by a power cut or a kill, and has been cut off.
public struct TornTail: Hashable, Sendable, CustomStringConvertible {
    public var file: String
    public var offset: Int
    /// The number of bytes discarded, up to the last nonzero one.
    public var bytes: Int

    public var description: String {
        "\(file): an incomplete write of \(bytes) bytes at offset \(offset) is cut"
    }
}
