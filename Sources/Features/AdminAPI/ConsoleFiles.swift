import CConsole
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import Safety
import ShardRuntime

/// Serves the pages and assets that are embedded in the binary: the files of `CConsole`.
///
/// Pages, scripts and styles are separate files, so that the content security policy can forbid
/// inline code. User data is shown as text, and could not run even if it were inserted as markup.
enum ConsoleFiles {
    /// Allows only the node's own scripts, styles and connections, and forbids turning text into
    /// markup.
    private static let policy =
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

    static func declare(in server: inout Declarations) {
        // Links to pages may carry parameters that another site added.
        let form: DeclaredRoute.Traits = [.anyQuery, .servedWhileLoading]
        let page = form.union(.alwaysServed)
        server.route(
            .get, "/{path...}", summary: "A page or an asset", traits: page,
            fallbackIf: { _, request in file(at: Array(request.path)) != nil }, handler: replyPage)
        server.route(.get, "/", summary: "The landing page", traits: page, handler: replyHome)
        server.route(.get, "/signup", summary: "The sign-up page", traits: form, handler: replyPage)
        server.route(
            .get, "/login", summary: "The login page", traits: form.union(.servedWithoutMemory),
            handler: replyPage)
    }

    private static func replyPage(_ call: Call, request: borrowing Request, on _: inout Shard)
        throws
    {
        try reply(to: call, withFileAt: Array(request.path))
    }

    /// The landing page is for a person who tries a node on their own machine. Strangers get the
    /// sign-in page instead.
    private static func replyHome(_ call: Call, request: borrowing Request, on shard: inout Shard)
        throws
    {
        guard let connection = call.connection else { return }
        let path = Authorization.isLocalRequest(connection, request, on: &shard) ? "/" : "/login"
        try reply(to: call, withFileAt: Array(path.utf8))
    }

    private static func reply(to call: Call, withFileAt path: [UInt8]) throws {
        guard let (type, bytes) = file(at: path) else {
            throw Refusal(.notFound, "There is no such page")
        }
        call.addHeader("X-Content-Type-Options", "nosniff")
        call.addHeader("Content-Security-Policy", policy)
        call.addHeader("Referrer-Policy", "no-referrer")
        // The page changes when the node is upgraded.
        call.addHeader("Cache-Control", "no-cache")
        call.reply(body: bytes(), as: type)
    }

    /// `bytes` makes a copy of constant memory.
    private static func file(at path: [UInt8]) -> (type: String, bytes: () -> [UInt8])? {
        guard let file = unsafe console_file(path, path.count)?.pointee else { return nil }
        let bytes = { unsafe Array(UnsafeRawBufferPointer(start: file.bytes, count: file.count)) }
        return (unsafe String(cString: file.type), bytes)
    }
}
