public import Machine
import Safety
public import Synchronization

/// The 40 digits of the SHA-1 of a script's text, under which EVALSHA finds it.
public struct ScriptName: Hashable, Sendable {
    public static let count = 40
    public let digits: [UInt8]

    /// nil if the argument is not a SHA-1 in hexadecimal. Case is ignored.
    public init?(_ argument: RawSpan) {
        guard argument.count == Self.count else { return nil }
        digits = Array(argument).map { $0 &- 0x41 < 26 ? $0 | 0x20 : $0 }
    }

    public init(digits: [UInt8]) { self.digits = digits }
}

/// A script that a client has sent.
public final class ScriptText: Sendable {
    public let name: ScriptName
    public let bytes: [UInt8]
    /// Whether the script touches only the keys that its caller declares. See `ScriptKeys`.
    public let declaresKeys: Bool
    public let header: ScriptHeader
    public var hasHeader: Bool { bytes.starts(with: "#!".utf8) }

    public init(name: ScriptName, bytes: [UInt8], header: ScriptHeader) {
        self.name = name
        self.bytes = bytes
        self.header = header
        declaresKeys = ScriptKeys.usesOnlyDeclaredKeys(in: bytes)
    }
}

/// The scripts that the node knows, for all shards. They are not on disk: clients send a script
/// again when they receive NOSCRIPT.
public struct ScriptTexts {
    /// How many scripts from EVAL are cached. Redis 7.4 has the same limit.
    private static let evaluatedMax = 500
    private static let bytesMax = 16 << 20

    private struct Entry {
        let text: ScriptText
        /// SCRIPT LOAD keeps a script until SCRIPT FLUSH; EVAL only while there is space.
        var isLoaded: Bool
        var used: UInt64
    }

    private var all: [ScriptName: Entry] = [:]
    private var bytes = 0
    private var evaluated = 0
    private var uses: UInt64 = 0

    public func contains(_ name: ScriptName) -> Bool { all[name] != nil }

    public mutating func find(_ name: ScriptName) -> ScriptText? {
        uses += 1
        all[name]?.used = uses
        return all[name]?.text
    }

    /// Adds a script and returns how many were evicted for it; nil: there is no space.
    public mutating func add(_ text: ScriptText, isLoaded: Bool) -> Int? {
        uses += 1
        if let known = all[text.name] {
            if isLoaded, !known.isLoaded { evaluated -= 1 }
            all[text.name]?.isLoaded = known.isLoaded || isLoaded
            all[text.name]?.used = uses
            return 0
        }
        var dropped = 0
        while evaluated > 0,
            bytes + text.bytes.count > Self.bytesMax || !isLoaded && evaluated >= Self.evaluatedMax
        {
            evictOldest()
            dropped += 1
        }
        guard bytes + text.bytes.count <= Self.bytesMax else { return nil }
        all[text.name] = Entry(text: text, isLoaded: isLoaded, used: uses)
        bytes += text.bytes.count
        if !isLoaded { evaluated += 1 }
        return dropped
    }

    public mutating func flush() {
        all = [:]
        bytes = 0
        evaluated = 0
    }

    private mutating func evictOldest() {
        let oldest = all.filter { !$0.value.isLoaded }.min { $0.value.used < $1.value.used }
        guard let oldest else { return }
        all[oldest.key] = nil
        bytes -= oldest.value.text.bytes.count
        evaluated -= 1
    }
}

/// The script state that all shards share.
public struct Scripts: ~Copyable {
    public let texts = Guarded(ScriptTexts())
    public let libraries = Guarded(FunctionLibraries())
    /// Incremented whenever scripts are removed. A shard discards script state that it cached under
    /// an earlier value.
    public let generation = Atomic<Int>(0)
    /// Scripts that have not ended within their first slice, and how many of them have written.
    public let running = Atomic<Int>(0)
    public let runningFunctions = Guarded([ObjectIdentifier: RunningFunction]())
    public let written = Atomic<Int>(0)
    /// Scripts that have run for longer than `lua-time-limit`.
    public let overdue = Atomic<Int>(0)
    /// Counts the calls of SCRIPT KILL. A running script that has not written ends when the count
    /// has changed.
    public let kills = Atomic<Int>(0)

    public init() {}
}

/// The first line of a script: `#!lua flags=no-writes`.
public struct ScriptHeader: Sendable {
    public var mayWrite = true
    /// Whether the script may write beyond `CONFIG SET maxmemory`.
    public var allowsOOM = false
    /// The library's name, if the text is a library of functions.
    public var name: String?

    public static let flags: Set<String> = [
        "no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys",
        "allow-key-locking",
    ]

    public init() {}

    public static func isValidLibraryName(_ name: String) -> Bool {
        !name.isEmpty && name.utf8.allSatisfy { $0.isAlphanumeric(or: "_") }
    }

    /// Parses the first line. A failure carries the error text.
    public static func parse(_ text: [UInt8], isLibrary: Bool = false) -> Result<
        ScriptHeader, Failure
    > {
        var header = ScriptHeader()
        guard text.starts(with: Array("#!".utf8)) else {
            return isLibrary ? .failure(Failure("Missing library metadata")) : .success(header)
        }
        let line = String(decoding: text.prefix { $0 != 0x0A }, as: UTF8.self)
        let tokens = line.split(whereSeparator: { $0 == " " || $0 == "\r" })
        guard (isLibrary ? tokens[0].lowercased() : String(tokens[0])) == "#!lua" else {
            let engine = tokens.first.map { String($0.dropFirst(2)) } ?? ""
            return .failure(
                Failure(
                    isLibrary
                        ? "Engine '\(engine)' not found"
                        : "Unexpected engine in script shebang: \(engine)"))
        }
        for token in tokens.dropFirst() {
            if token.hasPrefix("flags="), !isLibrary {
                for flag in token.dropFirst(6).split(separator: ",") {
                    guard flags.contains(String(flag)) else {
                        return .failure(Failure("Unexpected flag in script shebang: \(flag)"))
                    }
                    if flag == "no-writes" { header.mayWrite = false }
                    if flag == "allow-oom" { header.allowsOOM = true }
                }
            } else if token.hasPrefix("name="), isLibrary {
                guard header.name == nil else {
                    return .failure(
                        Failure("Invalid metadata value, name argument was given multiple times"))
                }
                let name = token.dropFirst(5)
                let isQuoted = name.count > 1 && name.first == "\"" && name.last == "\""
                header.name = String(isQuoted ? name.dropFirst().dropLast() : name)
            } else {
                return .failure(
                    Failure(
                        isLibrary
                            ? "Invalid metadata value given: \(token)"
                            : "Unknown lua shebang option: \(token)"))
            }
        }
        return .success(header)
    }

    public struct Failure: Error {
        public let text: String
        public init(_ text: String) { self.text = text }
    }
}
