import Testing

/// The files that count a buffer without asking: its work was admitted before, or a connection refers
/// to it. **This list may only shrink.** New code names a payer, with `HeldBytes` or `SharedBytes.make`.
private let filesWithBuffers = """
    CodedPart EventPage Flow KeyLocks ListingPage Shard Shard+Commit Shard+Feeds Shard+GuestLinks
    Shard+Input Shard+LongOutput Shard+LongReplies Shard+Mail Shard+Payers Shard+PendingReplies
    Shard+Publish Shard+StreamForms Shard+StrongWork TransferMemory
    """

@Suite("Who pays") struct PayerTests {
    @Test func `only the listed files count client memory without naming a payer`() {
        let sources = ["Sources/Server", "Sources/Features"].flatMap {
            Tree.files(below: $0, endingIn: [".swift"])
        }
        let paths = sources.filter { path in
            !path.hasPrefix("Sources/Services/Buffers/")
                && Tree.lines(path).contains {
                    Tree.has($0, "holdBuffer(") || Tree.has($0, "SharedBytes(")
                }
        }
        let found = paths.compactMap { $0.split(separator: "/").last?.dropLast(".swift".count) }
        let listed = filesWithBuffers.split(whereSeparator: \.isWhitespace)
        #expect(Set(found).symmetricDifference(listed) == [])
    }
}
