/// A reply on FTP's control connection (RFC 959 4.2).
public struct FTPReply: Equatable, Sendable {
    public let code: Int
    public let text: String
    /// The inner lines of a reply of several lines.
    public let lines: [String]

    public init(_ code: Int, _ text: String, lines: [String] = []) {
        self.code = code
        self.text = text
        self.lines = lines
    }

    /// An inner line begins with a space, so a client never takes it for the last one.
    public var bytes: [UInt8] {
        let all =
            lines.isEmpty
            ? ["\(code) \(text)"] : ["\(code)-\(text)"] + lines.map { " " + $0 } + ["\(code) End"]
        return all.flatMap { FTPListing.sanitizedLine(Array($0.utf8)) }
    }

    /// The reply to PWD or MKD. A quote in the path is doubled (RFC 959 appendix II).
    public static func folder(_ path: [UInt8], message text: String) -> FTPReply {
        let quoted = path.flatMap { $0 == 0x22 ? [$0, $0] : [$0] }
        return FTPReply(257, "\"\(String(decoding: quoted, as: UTF8.self))\" \(text)")
    }

    /// The reply to PASV, which can name only an IPv4 address.
    public static func passive(v4: UInt32, port: UInt16) -> FTPReply {
        let bytes = [v4 >> 24, v4 >> 16, v4 >> 8, v4, UInt32(port >> 8), UInt32(port)]
        let numbers = bytes.map { String($0 & 0xFF) }.joined(separator: ",")
        return FTPReply(227, "Entering Passive Mode (\(numbers))")
    }

    public static func extendedPassive(port: UInt16) -> FTPReply {
        FTPReply(229, "Entering Extended Passive Mode (|||\(port)|)")
    }

    /// The reply to FEAT (RFC 2389).
    public static func features(hasTLS: Bool) -> FTPReply {
        let always = [
            "EPRT", "EPSV", "MDTM", "MFMT", "MLST type*;size*;modify*;", "REST STREAM", "SIZE",
            "TVFS", "UTF8",
        ]
        return FTPReply(
            211, "Features", lines: (hasTLS ? ["AUTH TLS", "PBSZ", "PROT"] : []) + always)
    }

    public static var help: FTPReply {
        let verbs = FTPCommand.Verb.allCases.map { $0.rawValue.uppercased() }
        return FTPReply(214, "Commands", lines: [verbs.sorted().joined(separator: " ")])
    }
}
