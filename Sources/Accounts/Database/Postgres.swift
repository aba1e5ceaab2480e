import CPostgres
import Machine
import Options

/// One connection to PostgreSQL. Its calls block, so no shard makes them.
@safe public final class Postgres {
    public struct Failure: Error, CustomStringConvertible {
        let reason: String
        /// The SQLSTATE; empty if the server did not answer.
        public var state = ""

        public var description: String { "DATABASE_URL: \(reason)" }

        /// The server refused a value (class 22) or a row (class 23). The connection is still good.
        var isAboutData: Bool { state.hasPrefix("22") || state.hasPrefix("23") }
        /// The role lacks a privilege, or a table is missing (class 42).
        var isAboutAccess: Bool { state.hasPrefix("42") }
    }

    /// A server that needs longer for one statement counts as unreachable.
    static let timeoutMs: Int32 = 10_000

    private let handle: OpaquePointer
    private let url: Options.Secret

    init(_ url: Options.Secret) throws(Failure) {
        guard let made = unsafe postgres_make() else {
            throw Failure(reason: "libpq is not installed; apt install libpq5")
        }
        unsafe handle = unsafe made
        self.url = url
    }

    deinit { unsafe postgres_free(handle) }

    /// -1 without a connection.
    var socket: Int32 { unsafe postgres_socket(handle) }

    func connect() throws(Failure) {
        guard unsafe postgres_connect(handle, url.exposed) != 0 else { throw failure }
    }

    func disconnect() { unsafe postgres_disconnect(handle) }

    /// Runs a statement with values for `$1`, `$2`… and returns its rows. NULL is an empty text.
    @discardableResult
    func run(
        _ sql: String, _ values: [String] = [], timeoutMs: Int32 = Postgres.timeoutMs
    ) throws(Failure) -> [[String]] {
        invariant(!values.contains { $0.utf8.contains(0) }, "a value for SQL has a zero byte")
        let packed: [CChar] = values.flatMap { $0.utf8CString }
        guard unsafe postgres_run(handle, sql, packed, Int32(values.count), timeoutMs) != 0 else {
            throw failure
        }
        let (rows, columns) = unsafe (postgres_rows(handle), postgres_columns(handle))
        return (0..<rows).map { row in
            (0..<columns).map { unsafe String(cString: postgres_value(handle, row, $0)) }
        }
    }

    /// Runs a statement that returns one number.
    func number(_ sql: String) throws(Failure) -> Int {
        guard let text = try run(sql).first?.first, let number = Int(text) else {
            throw Failure(reason: "the database has no answer to \(sql)")
        }
        return number
    }

    /// Whether a notification has arrived since the last call. Does not wait.
    func takeNotifications() throws(Failure) -> Bool {
        var isNotified: Int32 = 0
        guard unsafe postgres_listen(handle, &isNotified) != 0 else { throw failure }
        return isNotified != 0
    }

    private var failure: Failure {
        unsafe Failure(
            reason: String(cString: postgres_reason(handle)),
            state: String(cString: postgres_state(handle)))
    }
}
