public import HTTPAPI

/// Serves paths that have no row in the route table, such as those of another product's API.
///
/// The handler checks the method, the query and `isLoading` itself. A path such as `/NAME/count` goes to a
/// table, unless `TableName` reserves the name.
public protocol PathHandler {
    /// Answers a request that no route and no table has taken. False: it is not this handler's.
    func serve(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        on shard: inout Shard
    ) -> Bool

    /// Whether a request for this path needs its body. Otherwise the body is discarded.
    func takesBody(at path: RawSpan) -> Bool

    /// Whether a backend has signed the request. No rate applies to it then.
    func isFromBackend(_ request: borrowing Request, atMs nowMs: Int64) -> Bool
}

extension PathHandler {
    /// False.
    public func takesBody(at path: RawSpan) -> Bool { false }
    /// False.
    public func isFromBackend(_ request: borrowing Request, atMs nowMs: Int64) -> Bool { false }
}

extension Shard {
    /// False: no feature has taken the request.
    mutating func serveByPathHandler(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        for handler in extensions.pathHandlers
        where handler.serve(connection, request, shape, on: &self) {
            return true
        }
        return false
    }

    /// Requests pass here, so a node without such handlers counts no reference.
    @inline(__always)
    mutating func isFromBackend(_ request: borrowing Request) -> Bool {
        !extensions.pathHandlers.isEmpty && askIfFromBackend(request)
    }

    @inline(never)
    private mutating func askIfFromBackend(_ request: borrowing Request) -> Bool {
        extensions.pathHandlers.contains { $0.isFromBackend(request, atMs: turn.wallMs) }
    }
}
