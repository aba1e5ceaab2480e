public import Wire

/// A command that arrives with copies of other shards' records. It points into the message.
@safe public struct LentRecords {
    public let command: RESPWords
    /// Pairs of a key and its block.
    private let pairs: RESPWords
    private var places: [[UInt8]: Int] = [:]

    /// The words are: the command's word count, the command, and then the pairs.
    public init(_ words: RESPWords) {
        let count = unsafe Int(RESPNumber.integer(words[1]) ?? 0)
        command = words.part(3..<(2 + count))
        pairs = words.dropFirst(1 + count)
        for place in stride(from: 1, to: pairs.count, by: 2) {
            unsafe places[Array(pairs[place])] = place + 1
        }
    }

    /// The key's `RecordBlock`; empty if the key does not exist. nil: the key was not lent.
    func block(of key: UnsafeRawBufferPointer) -> UnsafeRawBufferPointer? {
        guard let place = unsafe places[Array(key)] else { return nil }
        return unsafe pairs[place]
    }
}
