import Keyspace
import Machine
import Safety
public import Wire

/// ACL, based on the node's own users: reports a client's identity and the names of commands. Users
/// are made and changed over HTTP, where their secrets are checked and their logins end.
public enum ACLCommand {
    private static var elsewhere: StaticString {
        "ERR users are made with POST /auth/{user} and changed with PATCH /admin/users/{user}"
    }

    /// `user` is the name of the client's user, or empty.
    public static func run(
        _ words: RESPArguments, user: [UInt8], mayAdminister: Bool, lookup: CommandLookup,
        into out: inout RESPWriter
    ) {
        let own = user.isEmpty ? "default" : String(decoding: user, as: UTF8.self)
        // A client that needs no login acts as `default`.
        let known = own == "default" ? [own] : ["default", own]
        switch String(decoding: words[1]).lowercased() {
        case "whoami": out.writeBulk(own)
        case "users":
            out.beginArray(known.count)
            for name in known { out.writeBulk(name) }
        case "list":
            out.beginArray(known.count)
            for name in known { out.writeBulk("user \(name) on \(rules(name))") }
        case "getuser":
            let asked = String(decoding: words[2])
            guard known.contains(asked) else { return out.writeNull() }
            describe(asked, into: &out)
        case "cat": categories(words, into: &out)
        case "genpass": generatePassword(words, into: &out)
        case "log":
            // Failed logins go to the node's log, so ACL LOG is empty.
            if words.count > 2, words[2].equalsOption("reset") { return out.writeOK() }
            out.beginArray(0)
        case "dryrun": dryRun(words, known, mayAdminister, lookup, into: &out)
        case "setuser", "deluser", "save", "load": out.writeError(elsewhere)
        default: out.help(.acl)
        }
    }

    /// A user's ACL rules. They deny nothing by name, because the rules of tables and records
    /// control access.
    private static func rules(_ name: String) -> String {
        name == "default" ? "nopass ~* &* +@all" : "~* &* +@all"
    }

    private static func describe(_ name: String, into out: inout RESPWriter) {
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

    private static func categories(_ words: RESPArguments, into out: inout RESPWriter) {
        let rows = CommandTable.rows.flatMap { row in
            row.subcommands.isEmpty
                ? [(row.name, row)] : row.subcommands.map { ("\(row.name)|\($0.name)", $0) }
        }
        guard words.count > 2 else {
            let all = Set(rows.flatMap { $0.1.categories }).sorted()
            out.beginArray(all.count)
            for category in all { out.writeBulk(String(category.dropFirst())) }
            return
        }
        let asked = String(decoding: words[2]).lowercased()
        let found = rows.filter { $0.1.categories.contains("@" + asked) }
        guard !found.isEmpty else {
            return out.error("ERR Unknown category '", word: words[2], "'")
        }
        out.beginArray(found.count)
        for (name, _) in found { out.writeBulk(name) }
    }

    private static func generatePassword(_ words: RESPArguments, into out: inout RESPWriter) {
        var bits: Int64 = 256
        if words.count > 2 {
            guard let number = RESPNumber.parseInteger(words[2]), (1...4096).contains(number) else {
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
        _ words: RESPArguments, _ known: [String], _ mayAdminister: Bool, _ lookup: CommandLookup,
        into out: inout RESPWriter
    ) {
        let name = String(decoding: words[2])
        guard known.contains(name) else {
            return out.error("ERR User '", word: words[2], "' not found")
        }
        guard let facts = lookup.find(words[3]) else {
            return out.error("ERR Command '", word: words[3], "' not found")
        }
        guard facts.acceptsArgumentCount(words.count - 3) else {
            return out.wrongArity(facts.command)
        }
        var flags = facts.flags
        if words.count > 4, let row = facts.command.subcommand(words[4]) {
            flags = row.flags
        }
        guard !flags.contains(.adminOnly) || mayAdminister else {
            return out.writeBulk(
                "User \(name) has no permissions to run the '\(facts.command.rawValue)' command")
        }
        out.writeOK()
    }
}
