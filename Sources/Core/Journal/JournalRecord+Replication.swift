/// Encodes records for replication to another node, in the journal's format.
extension JournalRecord {
    /// The encoded record.
    @unsafe public var encoded: [UInt8] {
        let count = unsafe encodedBytes
        return unsafe [UInt8](unsafeUninitializedCapacity: count) { buffer, used in
            unsafe encode(count, at: UnsafeMutableRawPointer(buffer.baseAddress.unsafelyUnwrapped))
            used = count
        }
    }

    /// Decodes a record that fills `bytes` and points into them; nil if they are invalid.
    public init?(encoded bytes: UnsafeRawBufferPointer) {
        guard let record = unsafe JournalRecord.decode(bytes.bytes) else { return nil }
        self = record
    }
}
