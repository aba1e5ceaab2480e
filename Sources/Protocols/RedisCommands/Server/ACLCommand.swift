import Keyspace
import Machine
import Safety
public import Wire

/// ACL, based on the node's own users: reports a client's identity and the names of commands. Users
/// are made and changed over HTTP, where their secrets are checked and their logins end.
public enum ACLCommand {
    private static var usersManagedOverHTTPError: StaticString {
        "ERR users are made with POST /auth/{user} and changed with PATCH /admin/users/{user}"
    }

    /// `user` is the name of the client's user, or empty.
    public static func handleACLCommand(
        _ arguments: RESPArguments, user: [UInt8], mayAdminister: Bool, lookup: CommandLookup,
        into out: inout RESPWriter
    ) {
        let own = user.isEmpty ? "default" : String(decoding: user, as: UTF8.self)
        // A client that needs no login acts as `default`.
        let known = own == "default" ? [own] : ["default", own]
        switch String(decoding: arguments[1]).lowercased() {
        case "whoami": out.writeBulk(own)
        case "users":
            out.beginArray(known.count)
            for name in known { out.writeBulk(name) }
        case "list":
            out.beginArray(known.count)
            for name in known { out.writeBulk("user \(name) on \(ruleText(forUser: name))") }
        case "getuser":
            let requested = String(decoding: arguments[2])
            guard known.contains(requested) else { return out.writeNull() }
            describeUser(requested, into: &out)
        case "cat": listCategories(arguments, into: &out)
        case "genpass": generatePassword(arguments, into: &out)
        case "log":
            // Failed logins go to the node's log, so ACL LOG is empty.
            if arguments.count > 2, arguments[2].equalsOption("reset") { return out.writeOK() }
            out.beginArray(0)
        case "dryrun":
            dryRun(
                arguments, users: known, mayAdminister: mayAdminister, lookup: lookup, into: &out)
        case "setuser", "deluser", "save", "load": out.writeError(usersManagedOverHTTPError)
        default: out.writeHelp(for: .acl)
        }
    }

    /// A user's ACL rules. They deny nothing by name, because the rules of tables and records
    /// control access.
    private static func ruleText(forUser name: String) -> String {
        name == "default" ? "nopass ~* &* +@all" : "~* &* +@all"
    }

    private static func describeUser(_ name: String, into out: inout RESPWriter) {
        out.beginMap(6)
        out.writeBulk("flags")
        let flags = name == "default" ? ["on", "nopass"] : ["on"]
        out.beginSet(flags.count)
        for flag in flags { out.writeBulk(flag) }
        out.writeBulk("passwords")
        out.beginArray(0)
        out.writeBulk("commands")
        out.writeBulk("+@all")
        out.writeBulk("keys")
        out.writeBulk("~*")
        out.writeBulk("channels")
        out.writeBulk("&*")
        out.writeBulk("selectors")
        out.beginArray(0)
    }

    private static func listCategories(_ arguments: RESPArguments, into out: inout RESPWriter) {
        let rows = CommandTable.rows.flatMap { row in
            row.subcommands.isEmpty
                ? [(row.name, row)] : row.subcommands.map { ("\(row.name)|\($0.name)", $0) }
        }
        guard arguments.count > 2 else {
            let all = Set(rows.flatMap { $0.1.categories }).sorted()
            out.beginArray(all.count)
            for category in all { out.writeBulk(String(category.dropFirst())) }
            return
        }
        let requested = arguments[2].lowercasedName
        let found = rows.filter { $0.1.categories.contains("@" + requested) }
        guard !found.isEmpty else {
            return out.writeError("ERR Unknown category '", quoting: arguments[2], tail: "'")
        }
        out.beginArray(found.count)
        for (name, _) in found { out.writeBulk(name) }
    }

    private static func generatePassword(_ arguments: RESPArguments, into out: inout RESPWriter) {
        var bits: Int64 = 256
        if arguments.count > 2 {
            guard let number = RESPNumber.parseInteger(arguments[2]), (1...4096).contains(number)
            else {
                return out.writeError(
                    "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096"
                )
            }
            bits = number
        }
        let count = Int((bits + 3) / 4)
        let digits = Randomness.bytes(count).map { String($0 & 15, radix: 16) }
        out.writeBulk(digits.joined())
    }

    /// Whether a user may send a command. Access to records is checked only when the command runs.
    private static func dryRun(
        _ arguments: RESPArguments, users known: [String], mayAdminister: Bool,
        lookup: CommandLookup, into out: inout RESPWriter
    ) {
        let name = String(decoding: arguments[2])
        guard known.contains(name) else {
            return out.writeError("ERR User '", quoting: arguments[2], tail: "' not found")
        }
        guard let metadata = lookup.find(arguments[3]) else {
            return out.writeError("ERR Command '", quoting: arguments[3], tail: "' not found")
        }
        guard metadata.acceptsArgumentCount(arguments.count - 3) else {
            return out.writeWrongArityError(metadata.command)
        }
        var flags = metadata.flags
        if arguments.count > 4, let row = metadata.command.subcommand(arguments[4]) {
            flags = row.flags
        }
        guard !flags.contains(.adminOnly) || mayAdminister else {
            return out.writeBulk(
                "User \(name) has no permissions to run the '\(metadata.command.rawValue)' command")
        }
        out.writeOK()
    }
}
