import Safety
import Wire

/// The location of a file or a folder, such as `alice/pics/cat.jpg`. The first name is a user's
/// folder.
///
/// A path is only ever the key of a record. It never reaches the file system.
public struct FilePath: Hashable, Sendable {
    public static let root = FilePath(checked: [])
    /// A folder's key has one more byte, and a key has at most 1024.
    public static let bytesMax = 1023
    /// What the file systems of clients can store.
    public static let nameBytesMax = 255
    public static let slash = UInt8(ascii: "/")

    /// No slash at either end.
    public let bytes: [UInt8]

    /// nil if a name is empty, `.`, `..`, too long or not UTF-8, or has a control character or a
    /// backslash. Such names could lead a client that mirrors a folder out of it.
    public init?(_ bytes: [UInt8]) {
        let names = bytes.split(separator: Self.slash, omittingEmptySubsequences: false)
        guard bytes.count <= Self.bytesMax, bytes.isEmpty || names.allSatisfy(Self.isValidName),
            UTF8Text.isValid(bytes.bytes)
        else { return nil }
        self.bytes = bytes
    }

    private init(checked bytes: [UInt8]) { self.bytes = bytes }

    private static func isValidName(_ name: ArraySlice<UInt8>) -> Bool {
        (1...nameBytesMax).contains(name.count) && !name.elementsEqual(".".utf8)
            && !name.elementsEqual("..".utf8)
            && !name.contains { $0 < 0x20 || $0 == 0x7F || $0 == UInt8(ascii: "\\") }
    }

    /// Follows a path from this folder, as a shell does. `..` stops at the root.
    public func resolving(_ text: [UInt8]) -> FilePath? {
        var names = text.first == Self.slash ? [] : bytes.split(separator: Self.slash)
        for name in text.split(separator: Self.slash) where !name.elementsEqual(".".utf8) {
            if name.elementsEqual("..".utf8) { _ = names.popLast() } else { names.append(name) }
        }
        return FilePath(Array(names.joined(separator: [Self.slash])))
    }

    public var isRoot: Bool { bytes.isEmpty }

    public var name: [UInt8] {
        Array(bytes[(bytes.lastIndex(of: Self.slash) ?? -1) + 1..<bytes.count])
    }

    public var parent: FilePath {
        FilePath(checked: Array(bytes[..<(bytes.lastIndex(of: Self.slash) ?? 0)]))
    }

    /// The user's folder that contains it.
    public var home: FilePath { FilePath(checked: Array(bytes.prefix { $0 != Self.slash })) }

    /// The key of a folder's own record, and the prefix of all that is in it.
    public var folderKey: [UInt8] { isRoot ? [] : bytes + [Self.slash] }
}
