import CPostgres
public import Options
import Safety

/// One connection to PostgreSQL. Its calls block, so no shard makes them.
///
/// It is safe because it owns its handle, and copies every result.
@safe public final class Postgres {
    /// What a database is for, and the variable that names it. Each has migrations of its own.
    public enum Purpose: String, Sendable {
        case accounts = "DATABASE_URL"
        case outbox = "OUTBOX_URL"
    }

    public struct Failure: Error, CustomStringConvertible {
        let purpose: Purpose
        let reason: String
        /// The SQLSTATE; empty if the server did not answer.
        public var state = ""
        /// The database has other migrations than this program.
        public var isAboutVersion = false

        public var description: String { "\(purpose.rawValue): \(reason)" }

        /// The server refused a value (class 22) or a row (class 23). The connection is still good.
        var isAboutData: Bool { state.hasPrefix("22") || state.hasPrefix("23") }
        /// The role lacks a privilege, or a table is missing (class 42).
        var isAboutAccess: Bool { state.hasPrefix("42") }
    }

    /// A server that needs longer for one statement counts as unreachable.
    public static let timeoutMs: Int32 = 10_000

    let purpose: Purpose
    private let handle: OpaquePointer
    private let url: Options.Secret

    public init(_ url: Options.Secret, for purpose: Purpose) throws(Failure) {
        guard let made = unsafe postgres_make() else {
            throw Failure(purpose: purpose, reason: "libpq is not installed; apt install libpq5")
        }
        unsafe handle = made
        self.url = url
        self.purpose = purpose
    }

    deinit { unsafe postgres_free(handle) }

    /// -1 without a connection.
    public var socket: Int32 { unsafe postgres_socket(handle) }

    public func connect() throws(Failure) {
        guard unsafe postgres_connect(handle, url.exposed) == 0 else { return }
        // In a URL without `@HOST`, libpq takes the password for the port, and quotes it.
        if failure.reason.hasPrefix("invalid integer") || failure.reason.hasPrefix("invalid port") {
            throw Failure(
                purpose: purpose,
                reason: "a number is not valid; write postgres://USER:PASSWORD@HOST:PORT/DATABASE")
        }
        // libpq takes the rest of such a password for the host, port or database, and quotes it.
        let rest = url.exposed.utf8.drop { $0 != UInt8(ascii: "/") }.dropFirst(2)
            .drop { $0 != UInt8(ascii: "@") && $0 != UInt8(ascii: "/") }.dropFirst()
        guard rest.contains(UInt8(ascii: "@")) else { throw failure }
        throw Failure(
            purpose: purpose,
            reason: "can't connect; write @ as %40 and / as %2F inside the URL's parts")
    }

    public func disconnect() { unsafe postgres_disconnect(handle) }

    /// Runs a statement with values for `$1`, `$2`… and returns its rows. NULL is an empty text.
    @discardableResult
    public func run(
        _ sql: String, _ values: [String] = [], timeoutMs: Int32 = Postgres.timeoutMs
    ) throws(Failure) -> [[String]] {
        invariant(!values.contains { $0.utf8.contains(0) }, "a value for SQL has a zero byte")
        let packed: [CChar] = values.flatMap { $0.utf8CString }
        guard unsafe postgres_run(handle, sql, packed, Int32(values.count), timeoutMs) != 0 else {
            throw failure
        }
        let rows = unsafe postgres_rows(handle)
        let columns = unsafe postgres_columns(handle)
        return (0..<rows).map { row in
            (0..<columns).map { unsafe String(cString: postgres_value(handle, row, $0)) }
        }
    }

    /// Runs a statement that returns one number.
    func queryInteger(_ sql: String) throws(Failure) -> Int {
        guard let text = try run(sql).first?.first, let number = Int(text) else {
            throw unexpectedReply
        }
        return number
    }

    /// Whether a notification has arrived since the last call. Does not wait.
    public func consumeNotifications() throws(Failure) -> Bool {
        var isNotified: Int32 = 0
        guard unsafe postgres_listen(handle, &isNotified) != 0 else { throw failure }
        return isNotified != 0
    }

    public var unexpectedReply: Failure {
        Failure(purpose: purpose, reason: "the database sent an unexpected reply")
    }

    private var failure: Failure {
        unsafe Failure(
            purpose: purpose, reason: String(cString: postgres_reason(handle)),
            state: String(cString: postgres_state(handle)))
    }
}
