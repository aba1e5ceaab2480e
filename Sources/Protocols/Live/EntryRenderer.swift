public import Keyspace
public import ShardRuntime
public import Wire

/// Writes the events of streams that follow a log in the dialect `durable`, on the log's shard.
public protocol EntryRenderer {
    /// The events after `offset`. `cursor` is that of the stream's options.
    func render(
        _ key: borrowing LentKey, after offset: LogOffset, cursor: UInt64, on shard: inout Shard
    ) -> RenderedEntries
}

/// The next events of a stream that follows a log.
public enum RenderedEntries {
    /// Writes exactly `count` bytes.
    public typealias Text = (count: Int, write: (inout ByteWriter) -> Void)

    /// The events up to `end`, if there are any. `isFinal`: the stream ends after them.
    case page(Text?, end: LogOffset, isUpToDate: Bool, isFinal: Bool)
    /// The stream can't go on.
    case ended
    /// This node lacks the offset, which another node may have.
    case missing
    /// The shard asks again when there is memory.
    case outOfMemory
}
