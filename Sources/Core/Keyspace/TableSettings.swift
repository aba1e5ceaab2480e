/// A change of a table's settings. A field that is nil leaves its setting unchanged.
public struct TableSettings: Equatable, Sendable, BitwiseCopyable {
    public var read: ReadRule?
    public var write: WriteRule?
    public var consistency: TableConsistency?
    public var spread: Bool?
    /// See `TableInfo.isOrdered`.
    public var isOrdered = false
    /// False if only a log has brought these settings about.
    public var isFromOperator = true
    /// The rules `keep` and `keep_for`. 0 removes the limit.
    public var keepCount: Int?
    public var keepForMs: Int64?

    public init(
        read: ReadRule? = nil, write: WriteRule? = nil, consistency: TableConsistency? = nil,
        spread: Bool? = nil
    ) {
        self.read = read
        self.write = write
        self.consistency = consistency
        self.spread = spread
    }

    /// What its first log does to a table.
    public static var firstLog: TableSettings {
        var settings = TableSettings()
        settings.isOrdered = true
        settings.isFromOperator = false
        return settings
    }

    /// `inherited`: the rules of tables that have none of their own.
    public func apply(to info: inout TableInfo, inherited: TableRules) {
        if isFromOperator { info.isConfigured = true }
        if let read { info.own.read = read }
        if let write { info.own.write = write }
        info.rules = info.own.resolved(inheriting: inherited)
        if let consistency { info.consistency = consistency }
        if let spread { info.spread = spread }
        if isOrdered || consistency == .ordered { info.isOrdered = true }
        if let keepCount { info.retention.count = keepCount }
        if let keepForMs { info.retention.ageMs = keepForMs }
    }
}
