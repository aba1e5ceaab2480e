/// A change of a table's settings. A field that is nil leaves its setting unchanged.
public struct TableSettings: Equatable, Sendable, BitwiseCopyable {
    public var read: ReadRule?
    public var write: WriteRule?
    public var consistency: TableConsistency?
    public var spread: Bool?
    public var logs: TableConsistency?
    /// The rules `keep` and `keep_for`. 0 removes the limit.
    public var keepCount: Int?
    public var keepForMs: Int64?

    public init(
        read: ReadRule? = nil, write: WriteRule? = nil, consistency: TableConsistency? = nil,
        spread: Bool? = nil, logs: TableConsistency? = nil
    ) {
        self.read = read
        self.write = write
        self.consistency = consistency
        self.spread = spread
        self.logs = logs
    }

    /// `inherited`: the rules of tables that have none of their own.
    public func apply(to info: inout TableInfo, inherited: TableRules) {
        info.isConfigured = true
        if let read { info.own.read = read }
        if let write { info.own.write = write }
        info.rules = info.own.resolved(inheriting: inherited)
        if let consistency { info.consistency = consistency }
        if let spread { info.spread = spread }
        if let logs { info.logs = logs }
        if let keepCount { info.retention.count = keepCount }
        if let keepForMs { info.retention.ageMs = keepForMs }
    }
}
