import Safety

/// One line of FTP's control connection (RFC 959 5.3): a verb, and perhaps a space and an argument.
public struct FTPCommand: Equatable, Sendable {
    public enum Verb: String, CaseIterable, Sendable {
        case user, pass, auth, pbsz, prot, quit, noop, feat, opts, help, syst, stat, abor
        case type, mode, stru, allo, pasv, epsv, port, eprt, rest
        case pwd, cwd, cdup, mkd, rmd, dele, rnfr, rnto, size, mdtm, mfmt, mlst
        case list, nlst, mlsd, retr, stor, appe

        /// Whether a client may send it before it has logged in.
        public var isPublic: Bool {
            switch self {
            case .user, .pass, .auth, .pbsz, .prot, .quit, .noop, .feat, .opts, .help, .syst: true
            default: false
            }
        }

        public var needsArgument: Bool {
            switch self {
            case .pass, .quit, .noop, .feat, .help, .syst, .stat, .abor, .pasv, .epsv, .pwd, .cdup,
                .mlst, .list, .nlst, .mlsd:
                false
            default: true
            }
        }
    }

    public enum Parsed: Equatable, Sendable {
        case needMore
        case command(FTPCommand, byteCount: Int)
        /// A whole line that is no command. The session goes on.
        case refused(FTPReply, byteCount: Int)
        /// The line is too long, or the client speaks another protocol. The session ends.
        case violation(FTPReply)
    }

    /// A line with its end. The longest is PASS with a token of 8 KiB.
    public static let lineBytesMax = 8192 + 64

    public let verb: Verb
    /// UTF-8 without control characters, except for PASS. Spaces at its ends belong to it, because
    /// a file's name may have them.
    public let argument: [UInt8]

    public init(_ verb: Verb, _ argument: [UInt8] = []) {
        self.verb = verb
        self.argument = argument
    }

    /// Reads the first line. It ends with CR LF, or with LF alone.
    public static func parse(_ bytes: RawSpan) -> Parsed {
        guard let end = bytes.extracting(first: lineBytesMax).firstIndex(of: 0x0A) else {
            return bytes.count < lineBytesMax
                ? .needMore : .violation(FTPReply(500, "The line is too long"))
        }
        // Clients send Telnet's "interrupt" and "synch" before ABOR (RFC 959 4.1.3).
        var line = Array(bytes.extracting(first: end)).drop { $0 >= 0xF0 }
        if line.last == 0x0D { line.removeLast() }
        let token = line.prefix { $0 != 0x20 }
        let argument = Array(line.dropFirst(token.count + 1))
        let name = lowercased(token.prefix(8))
        // A web page can make a browser post commands to this port.
        if ["get", "post", "put", "head", "options", "host:"].contains(name) {
            return .violation(FTPReply(500, "This port speaks FTP, not HTTP"))
        }
        guard let verb = Verb(rawValue: name) ?? legacyVerbs[name] else {
            return .refused(FTPReply(502, "Not implemented"), byteCount: end + 1)
        }
        if verb.needsArgument, argument.isEmpty {
            return .refused(FTPReply(501, "The command needs an argument"), byteCount: end + 1)
        }
        guard verb == .pass || isPrintableUTF8(argument) else {
            return .refused(
                FTPReply(501, "Send UTF-8 without control characters"), byteCount: end + 1)
        }
        return .command(FTPCommand(verb, argument), byteCount: end + 1)
    }

    /// The argument as a keyword, in lower case.
    public var keyword: String { Self.lowercased(argument[...]) }

    /// The argument of REST: decimal digits.
    public var number: Int? { Self.parseDecimal(argument[...]) }

    /// The argument of LIST, NLST or STAT without the options of `ls`, which many clients send.
    public var listedPath: [UInt8] {
        var rest = argument[...]
        while rest.first == UInt8(ascii: "-") {
            let option = rest.prefix { $0 != 0x20 }
            guard option.count > 1, option.dropFirst().allSatisfy("aACdFhlLnrRSt1".utf8.contains)
            else {
                break
            }
            rest = rest.dropFirst(option.count + 1)
        }
        return Array(rest)
    }

    /// The argument of MFMT: a time in milliseconds since 1970, and a path.
    public var timeAndPath: (timeMs: Int64, path: [UInt8])? {
        let time = argument.prefix { $0 != 0x20 }
        guard let timeMs = FTPTime.parse(time), argument.count > time.count + 1 else { return nil }
        return (timeMs, Array(argument[(time.count + 1)...]))
    }

    /// The argument of PORT (`h,h,h,h,p,p`) or of EPRT (`|1|host|port|`, RFC 2428 2). The caller
    /// checks the host.
    public var hostAndPort: (host: String, port: UInt16)? {
        if verb == .port {
            let parts = argument.split(separator: 0x2C, omittingEmptySubsequences: false)
            let bytes = parts.compactMap { Self.parseDecimal($0).flatMap(UInt8.init(exactly:)) }
            guard parts.count == 6, bytes.count == 6 else { return nil }
            let host = bytes[..<4].map { String($0) }.joined(separator: ".")
            return (host, UInt16(bytes[4]) << 8 | UInt16(bytes[5]))
        }
        guard let mark = argument.first else { return nil }
        let parts = argument.split(separator: mark, omittingEmptySubsequences: false)
        guard parts.count == 5, parts[4].isEmpty, [1, 2].contains(Self.parseDecimal(parts[1])),
            let port = Self.parseDecimal(parts[3]).flatMap(UInt16.init(exactly:))
        else { return nil }
        return (String(decoding: parts[2], as: UTF8.self), port)
    }

    /// The names of RFC 775, which Windows' client still sends.
    private static let legacyVerbs: [String: Verb] = [
        "xpwd": .pwd, "xcwd": .cwd, "xcup": .cdup, "xmkd": .mkd, "xrmd": .rmd,
    ]

    /// At most 18 digits, so the number fits.
    static func parseDecimal(_ digits: ArraySlice<UInt8>) -> Int? {
        guard (1...18).contains(digits.count), digits.allSatisfy({ $0 &- 0x30 < 10 }) else {
            return nil
        }
        return digits.reduce(0) { $0 * 10 + Int($1 - 0x30) }
    }

    private static func lowercased(_ bytes: ArraySlice<UInt8>) -> String {
        String(decoding: bytes.map { $0 &- 0x41 < 26 ? $0 | 0x20 : $0 }, as: UTF8.self)
    }

    private static func isPrintableUTF8(_ bytes: [UInt8]) -> Bool {
        bytes.allSatisfy { $0 >= 0x20 && $0 != 0x7F } && UTF8Text.isValid(bytes.bytes)
    }
}
