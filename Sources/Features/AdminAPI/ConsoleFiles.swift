import CConsole
import HTTPAPI
import HTTPServer
import ShardRuntime
import Wire

/// Serves the pages and assets that are embedded in the binary: the files of `CConsole`.
///
/// Pages, scripts and styles are separate files, so that the content security policy can forbid
/// inline code. User data is shown as text, and could not run even if it were inserted as markup.
enum ConsoleFiles {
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

    static func replyPage(
        _ connection: Connection, path: RawSpan, format: ReplyFormat, on shard: inout Shard
    ) {
        guard let file = unsafe page(at: path) else {
            return connection.replyError(
                format, .notFound, message: "There is no such page", on: &shard)
        }
        unsafe replyFile(connection, format: format, file: file.pointee, on: &shard)
    }

    /// The landing page is for a person who tries a node on their own machine. Strangers get the
    /// sign-in page instead.
    static func replyHome(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        let isLocal = Authorization.isLocalRequest(connection, request, on: &shard)
        unsafe replyFile(
            connection, format: format, file: console_home(isLocal).pointee, on: &shard)
    }

    private static func replyFile(
        _ connection: Connection, format: ReplyFormat, file: ConsoleFile, on shard: inout Shard
    ) {
        let type = unsafe UnsafeRawBufferPointer(start: file.type, count: file.typeCount)
        let bytes = unsafe UnsafeRawBufferPointer(start: file.bytes, count: file.byteCount)
        if connection.refuseIfBodyExceedsMemory(format, bytes: bytes.count, on: &shard) { return }
        var writer = unsafe connection.beginReply(format, .ok, on: &shard)
        unsafe HTTPReplyHead.writeField("Content-Type", type.bytes, into: &writer)
        HTTPReplyHead.writeField("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.writeField("Content-Security-Policy", policy, into: &writer)
        HTTPReplyHead.writeField("Referrer-Policy", "no-referrer", into: &writer)
        // The page changes when the node is upgraded.
        HTTPReplyHead.writeField("Cache-Control", "no-cache", into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(bytes.count)), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if format.contains(.headOnly) { return }
        if unsafe !shard.appendOutput(connection, bytes.bytes, isNeeded: true) {
            shard.close(connection)
        }
    }
}
