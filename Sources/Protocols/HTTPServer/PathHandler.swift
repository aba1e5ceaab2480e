public import HTTPAPI
public import ShardRuntime

/// Serves paths that no route declares, such as those of another product's API.
///
/// The handler checks the method, the query and `isLoading` itself. A path such as `/NAME/count` goes to a
/// table, unless `TableName` reserves the name.
public protocol PathHandler {
    /// Answers a request that no route and no table has taken. False: it is not this handler's.
    func serveIfMatching(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool

    /// Whether a request for this path needs its body. Otherwise the body is discarded.
    func acceptsBody(at path: RawSpan) -> Bool

    /// Whether a backend has signed the request. No rate applies to it then.
    func isFromBackend(_ request: borrowing Request, atMs nowMs: Int64) -> Bool
}

extension PathHandler {
    /// False.
    public func acceptsBody(at path: RawSpan) -> Bool { false }
    /// False.
    public func isFromBackend(_ request: borrowing Request, atMs nowMs: Int64) -> Bool { false }
}

extension [any PathHandler] {
    /// False: no handler has taken the request.
    func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        contains { $0.serveIfMatching(connection, request: request, format: format, on: &shard) }
    }
}
