import RedisCommands
import Safety
import Wire

/// What CLIENT LIST and SLOWLOG show of a client.
struct ClientInfo {
    /// A name is stored for as long as the connection exists.
    private static let nameBytesMax = 1024

    private(set) var address: String
    let local: String
    let createdMs: UInt64
    private(set) var lastMs: UInt64
    private(set) var lastCommand = RESPCommand.ping
    /// The subcommand of `lastCommand`, if that has any.
    private(set) var lastSubcommand = ""
    private(set) var name: [UInt8] = []
    private(set) var libName: [UInt8] = []
    private(set) var libVersion: [UInt8] = []

    init(address: String, local: String, nowMs: UInt64) {
        self.address = address
        self.local = local
        createdMs = nowMs
        lastMs = nowMs
    }

    static var badName: StaticString {
        "ERR Client names cannot contain spaces, newlines or special characters."
    }

    static func isValidName(_ name: RawSpan) -> Bool {
        name.count <= nameBytesMax && name.allSatisfy { (0x21...0x7E).contains($0) }
    }

    mutating func recordActivity(at nowMs: UInt64) { lastMs = nowMs }

    mutating func record(_ command: RESPCommand) { lastCommand = command }

    mutating func record(subcommand: String) { lastSubcommand = subcommand }

    mutating func rename(to name: [UInt8]) { self.name = name }

    mutating func showAsProxy(of address: String) { self.address = address }

    /// CLIENT SETINFO.
    mutating func setLibraryInfo(_ arguments: RESPArguments, into out: inout RESPWriter) {
        let isName = arguments[2].equalsOption("lib-name")
        guard Self.isValidName(arguments[3]) else {
            return out.writeError(
                isName
                    ? "ERR lib-name cannot contain spaces, newlines or special characters."
                    : "ERR lib-ver cannot contain spaces, newlines or special characters.")
        }
        if isName {
            libName = Array(arguments[3])
        } else if arguments[2].equalsOption("lib-ver") {
            libVersion = Array(arguments[3])
        } else {
            return out.writeError("ERR Unrecognized option '", quoting: arguments[2], tail: "'")
        }
        out.writeOK()
    }
}
