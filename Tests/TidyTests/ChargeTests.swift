import Testing

/// The files that count a buffer without asking: its work was admitted before, or a connection refers
/// to it. **This list may only shrink.** New code names a tenant, with `HeldBytes` or
/// `SharedBytes.make`.
private let filesWithBuffers = """
    CompressedPart CountedBytes EventPage Flow KeyLocks ListingPage LongReplies
    ProxyLink Publishing Shard+Commit Shard+Input Shard+LongOutput Shard+Mail
    Shard+PendingReplies Shard+StrongWork Shard+Tenants StreamForms TransferMemory
    """

@Suite("Who pays") struct ChargeTests {
    @Test func `only the listed files count client memory without naming a tenant`() {
        let sources = Tree.files(below: "Sources", endingIn: [".swift"])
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
