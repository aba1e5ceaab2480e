/// The forms in which FTP shows a file or a folder.
public enum FTPListing: Sendable {
    /// NLST.
    case names
    /// LIST. No RFC gives its form, and every client reads that of `ls -l`.
    case long
    /// MLSD and MLST (RFC 3659 7).
    case facts

    /// One entry without its line's end. A folder has no `size`.
    public func formatEntry(name: [UInt8], size: Int?, timeMs: Int64, nowMs: Int64) -> [UInt8] {
        var text: [UInt8] = []
        text.reserveCapacity(64 + name.count)
        switch self {
        case .names: break
        case .long:
            let digits = String(size ?? 0).utf8
            text += (size == nil ? "drwxr-xr-x 1 ftp ftp " : "-rw-r--r-- 1 ftp ftp ").utf8
            text += repeatElement(0x20, count: max(0, 12 - digits.count))
            text += digits
            text.append(0x20)
            text += FTPTime.formatForListing(timeMs, nowMs: nowMs)
            text.append(0x20)
        case .facts:
            text += (size.map { "type=file;size=\($0);modify=" } ?? "type=dir;modify=").utf8
            text += FTPTime.format(timeMs)
            text += "; ".utf8
        }
        text += name
        return text
    }

    /// Ends a line. A line break inside it would let a name forge an entry or a reply.
    public static func sanitizedLine(_ text: [UInt8]) -> [UInt8] {
        var line = text
        for index in line.indices where line[index] < 0x20 { line[index] = UInt8(ascii: "?") }
        line.append(0x0D)
        line.append(0x0A)
        return line
    }
}
