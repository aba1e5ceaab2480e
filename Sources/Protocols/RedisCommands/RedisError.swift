public import Keyspace
import Safety
public import Wire

/// The errors that several commands reply with.
public enum RedisError {
    public static var noPermission: StaticString { "NOPERM No permissions to access a key" }
    public static var overQuota: StaticString {
        "OOM this write would exceed the owner's quota of keys or bytes"
    }
    public static var wrongType: StaticString {
        "WRONGTYPE Operation against a key holding the wrong kind of value"
    }
    public static var notInteger: StaticString { "ERR value is not an integer or out of range" }
    static var notFloat: StaticString { "ERR value is not a valid float" }
    public static var syntax: StaticString { "ERR syntax error" }
    public static var longPattern: StaticString {
        "ERR a channel or a pattern must be at most 1024 bytes"
    }
    public static var outOfRoom: StaticString {
        "OOM the node is out of client memory: read the pending replies, or try again"
    }
    public static var tooMuchWork: StaticString {
        "ERR a command may do at most 70 ms of work in one step: ask for less at once"
    }

    public static var strongLog: StaticString {
        "ERR streams under the table rule \"logs\":\"strong\" do not support this: send one command for each stream, without BLOCK, scripts or FLUSHDB, or set \"logs\":\"eventual\""
    }

    /// Why the store refused a write.
    @inline(never)
    public static func refusal(_ status: Reply.Status, isInCluster: Bool) -> StaticString {
        switch status {
        case .notOwner: noPermission
        case .outOfMemory: "OOM command not allowed when used memory > 'maxmemory'."
        case .tooLarge where isInCluster, .grownTooLarge where isInCluster:
            "ERR a key must be 1 to 1024 bytes, and a value in a cluster at most 14 MiB (a list: 7 MiB)"
        case .overQuota: overQuota
        case .strongLog: strongLog
        case .tooLarge: "ERR a key must be 1 to 1024 bytes"
        case .grownTooLarge: "ERR a list must be at most 256 MiB, and a string 512 MiB"
        case .unwritable:
            "MISCONF The node cannot write to its disk, so it refuses writes; see /ready"
        default: "ERR the write was refused"
        }
    }
}

/// Errors that name what the client sent.
extension RESPWriter {
    /// Parses an integer. nil: the error has been written.
    @inline(__always)
    public mutating func requireInteger(_ word: RawSpan) -> Int64? {
        if let number = RESPNumber.parseInteger(word) { return number }
        writeError(RedisError.notInteger)
        return nil
    }

    /// An error with a text of the node's own in it.
    public mutating func error(_ head: StaticString, _ text: String, _ tail: StaticString = "") {
        beginError(head)
        writeRaw(text)
        writeRaw(tail)
        endLine()
    }

    /// An error with a client's word in it, which must not end the line.
    public mutating func error(_ head: StaticString, word: RawSpan, _ tail: StaticString = "") {
        beginError(head)
        writePrintable(word)
        writeRaw(tail)
        endLine()
    }

    public mutating func wrongArity(_ command: RESPCommand) {
        error("ERR wrong number of arguments for '", command.rawValue, "' command")
    }

    public mutating func unknownCommand(_ words: RESPArguments) {
        beginError("ERR unknown command '")
        writePrintable(prefix(words[0], 128))
        writeRaw("', with args beginning with: ")
        var count = 0
        for place in 1..<max(1, words.count) where count < 128 {
            writeRaw("'")
            let word = prefix(words[place], 128 - count)
            writePrintable(word)
            writeRaw("' ")
            count += word.count + 3
        }
        endLine()
    }

    /// The row of the subcommand that `words` name. If there is none, or it takes another number of
    /// words, this writes the error and returns nil.
    public mutating func subcommand(of command: RESPCommand, _ words: RESPArguments) -> CommandRow?
    {
        guard let row = command.subcommand(words[1]) else {
            unknownSubcommand(command, words[1])
            return nil
        }
        if row.acceptsArgumentCount(words.count) { return row }
        wrongSubcommandArity(command, words[1])
        return nil
    }

    public mutating func unknownSubcommand(_ command: RESPCommand, _ name: RawSpan) {
        beginError("ERR unknown subcommand '")
        writePrintable(name.extracting(..<min(name.count, 128)))
        writeRaw("'. Try ")
        writeRaw(command.rawValue.uppercased())
        writeRaw(" HELP.")
        endLine()
    }

    public mutating func wrongSubcommandArity(_ command: RESPCommand, _ name: RawSpan) {
        beginError("ERR wrong number of arguments for '")
        writeRaw(command.rawValue)
        writeRaw("|")
        writeRaw(String(decoding: name).lowercased())
        writeRaw("' command")
        endLine()
    }

    @_lifetime(copy word)
    private func prefix(_ word: RawSpan, _ count: Int) -> RawSpan {
        // Redis prints the word as a C string, which ends at the first zero byte.
        let end = word.firstIndex(of: 0) ?? word.count
        return word.extracting(..<min(end, count))
    }
}
