import CConsole
import HTTPAPI
import Wire

/// Serves the pages and assets that are embedded in the binary: the files of `CConsole`.
///
/// Pages, scripts and styles are separate files, so that the content security policy can forbid
/// inline code. User data is shown as text, and could not run even if it were inserted as markup.
extension Shard {
    /// Allows only the node's own scripts, styles and connections, and forbids turning text into
    /// markup.
    private static var policy: StaticString {
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    }

    /// Whether a page or an asset has this path.
    static func hasPage(at path: RawSpan) -> Bool { unsafe page(at: path) != nil }

    private static func page(at path: RawSpan) -> UnsafePointer<ConsoleFile>? {
        unsafe path.withUnsafeBytes { bytes in
            unsafe bytes.baseAddress.flatMap { unsafe console_file($0, bytes.count) }
        }
    }

    mutating func replyPage(_ line: Line, _ path: RawSpan, _ shape: ReplyShape) {
        guard let file = unsafe Self.page(at: path) else {
            return replyError(line, shape, .notFound, "There is no such page")
        }
        unsafe replyFile(line, shape, file.pointee)
    }

    mutating func replyHome(_ line: Line, _ shape: ReplyShape) {
        unsafe replyFile(line, shape, console_home().pointee)
    }

    private mutating func replyFile(
        _ line: Line, _ shape: ReplyShape, _ file: ConsoleFile
    ) {
        let type = unsafe UnsafeRawBufferPointer(start: file.type, count: file.typeCount)
        let bytes = unsafe UnsafeRawBufferPointer(start: file.bytes, count: file.byteCount)
        if refuseBody(line, shape, bytes: bytes.count) { return }
        var writer = unsafe beginReply(line, shape, .ok)
        unsafe HTTPReplyHead.field("Content-Type", type.bytes, into: &writer)
        HTTPReplyHead.field("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.field("Content-Security-Policy", Self.policy, into: &writer)
        HTTPReplyHead.field("Referrer-Policy", "no-referrer", into: &writer)
        // The page changes when the node is upgraded.
        HTTPReplyHead.field("Cache-Control", "no-cache", into: &writer)
        HTTPReplyHead.framing(.length(UInt64(bytes.count)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
        if shape.contains(.headOnly) { return }
        if unsafe !append(line, bytes.bytes, isNeeded: true) { close(line) }
    }
}
