import Testing

/// The parts of `Shard`: the property, the file that declares its members, and the folder that owns it.
/// Swift has no access level for a folder, so this test stands in for one. The store is a module.
private let parts: [String: String] = [
    "turn": "Shard/Turn", "transport": "Transport/Transport", "peers": "Member/Peers",
    "transactions": "Transactions/OpenTransactions",
    "snapshots": "Commit/Snapshots", "mail": "Mail/Mail", "live": "Live/Live",
    "accounts": "Accounts/ShardAccounts", "http": "HTTP/HTTPState",
    "metrics": "Operations/Metrics",
    "resp": "RESP/RESPState",
]

/// For each member, the other folders that may use it. An empty list allows all folders. The folders
/// `Shard` and `Checks` may use every member.
private let allowedFolders: [String: [String]] = [
    "turn.nowMs": [], "turn.wallMs": [], "turn.number": [], "turn.startNs": [], "turn.date": [],
    "turn.isRestricted": [], "turn.shareStartNs": ["RESP"], "turn.isClockDue": ["RESP"],
    "metrics.counters": [], "metrics.shown": ["Live", "RESP"], "metrics.notes": ["HTTP", "RESP"],

    "transport.slotCount": ["HTTP", "Live"],
    "transport.lineNumbers": ["Commit", "HTTP", "Live", "Operations"],
    "transport.openCount": ["Operations"], "transport.pool": ["Operations"],
    "transport.certificates": ["Operations"],
    // Events are sent without a copy.
    "transport.driver": ["Commit", "Live"],
    // Topics take turns on the link.
    "transport.pacer": ["Live"],

    "peers.exchange": ["HTTP", "Operations", "Spread"], "peers.leaseWaiters": ["HTTP", "RESP"],
    "peers.overtakenCount": ["Outbox"],
    "peers.isNew": ["Start"], "peers.groupWaiters": ["RESP"],
    // A sweep is a walk.
    "peers.walks": ["Spread"], "peers.retryMs": ["Spread"], "peers.flows": ["Spread"],
    "peers.hasQueued": ["Spread"], "peers.passing": ["HTTP", "Spread"],
    "transactions.passesLocks": ["RESP"], "transactions.activeWriters": ["Commit", "RESP"],
    "transactions.blocksAllWriters": ["Commit", "RESP"],
    "transactions.blocksLongWriters": ["Commit", "RESP"],
    "transactions.longWriters": ["Commit", "RESP"], "transactions.locks": ["Member", "RESP"],
    "transactions.unlockedKeys": ["RESP"],

    "snapshots.backups": ["HTTP"],

    "mail.pending": [], "mail.backlogs": ["HTTP", "Live", "RESP"],
    "mail.revealingAnswers": ["Commit", "RESP"], "mail.postponed": ["HTTP"],
    "mail.prefixRequests": ["HTTP"], "mail.gatherings": ["Spread"],
    "mail.deferringPlace": ["Operations"], "mail.askedReads": ["HTTP"],
    "mail.deferBuffer": ["HTTP", "Transport"], "mail.sentence": ["Work"],

    // A WebSocket is a subscriber in another format.
    "live.subscribers": ["HTTP", "Mail", "Operations", "Transport", "WebSocket"],
    "live.publisher": ["Mail"],

    "accounts.signatures": ["HTTP"], "accounts.database": ["HTTP"], "accounts.authenticator": [],
    "accounts.rates": ["HTTP", "WebSocket"], "accounts.grants": ["Operations", "Spread"],
    "accounts.service": ["Start"], "accounts.keyRing": ["HTTP", "Member"],

    // A buffer for text that lives no longer than one request.
    "http.scratch": ["Accounts", "Pusher", "WebSocket"], "http.aheadHashes": ["RESP"],
    "http.socketSerial": ["WebSocket"], "http.rosters": ["Pusher"],

    "resp.continues": ["Transactions"], "resp.stalled": ["Mail"], "resp.called": ["Member"],
    "resp.channels": ["Transport"],
]

/// `self.peers.isNew` and `shard.peers.isNew` count, `start.accounts.jwtKey` does not. Swift
/// compiles a literal anew each time it is evaluated, so it stands here.
nonisolated(unsafe) private let memberUse =
    /(?:^|[^\w.]|\bself\.|\bshard\.)([a-z]\w*)\.(?:pointee\.)?([a-z]\w*)/

/// The members of parts that one line of code names, such as "peers.isNew".
private func uses(in line: Substring, of members: [String: Set<String>]) -> [String] {
    // The regular expression is slow, and most lines name no part.
    guard members.keys.contains(where: { Tree.has(line, $0 + ".") }) else { return [] }
    let code = line.prefix(upTo: line.firstRange(of: "//")?.lowerBound ?? line.endIndex)
    return code.matches(of: memberUse).compactMap {
        members[String($0.1)]?.contains(String($0.2)) == true ? "\($0.1).\($0.2)" : nil
    }
}

@Suite("Seams inside the node", .serialized) struct SeamTests {
    /// Stored properties, which stand at one level of indentation.
    private static let members: [String: Set<String>] = parts.mapValues { file in
        Set(
            Tree.lines("Sources/Server/Node/\(file).swift").compactMap { line in
                guard line.hasPrefix("    "), !line.hasPrefix("     ") else { return nil }
                let words = line.split(separator: " ")
                guard words.count > 1, words[0] == "let" || words[0] == "var" else { return nil }
                return String(words[1].prefix { $0.isLetter || $0.isNumber })
            })
    }

    private static func breaches(in lines: [Substring], folder: String) -> [String] {
        guard folder != "Shard", folder != "Checks" else { return [] }
        return lines.flatMap { uses(in: $0, of: members) }.filter { name in
            let part = String(name.prefix { $0 != "." })
            if parts[part]?.hasPrefix(folder + "/") == true { return false }
            guard let open = allowedFolders[name] else { return true }
            return !open.isEmpty && !open.contains(folder)
        }
    }

    @Test func `a part's state is named only where the table says`() {
        for path in Tree.files(below: "Sources/Server/Node", endingIn: [".swift"]) {
            let folder = path.split(separator: "/")[3]
            let found = Self.breaches(in: Tree.lines(path), folder: String(folder))
            #expect(found.isEmpty, "\(path) names \(Set(found)), which belongs to another folder")
        }
    }

    @Test func `a planted breach is found`() {
        let planted: [Substring] = ["        if peers.isNew { transport.freeCount += 1 }"]
        let found = Self.breaches(in: planted, folder: "HTTP")
        #expect(found == ["peers.isNew", "transport.freeCount"])
        #expect(Self.breaches(in: planted, folder: "Shard").isEmpty)
        #expect(Self.breaches(in: ["resp.pointee.mutes"], folder: "Commit") == ["resp.mutes"])
        #expect(
            Self.breaches(in: ["// peers.isNew", "start.peers.isNew"], folder: "RESP").isEmpty)
    }

    @Test func `a shard is made of at most 15 parts and settings`() {
        let lines = Tree.lines("Sources/Server/Node/Shard/Shard.swift")
        let stored = lines.filter { line in
            let words = line.split(separator: " ").drop { $0 == "private" }
            return line.hasPrefix("    ") && !line.hasPrefix("     ")
                && (words.first == "let" || words.first == "var") && !line.hasSuffix("{")
                && !line.contains("{ ")
        }
        #expect((9...15).contains(stored.count), "\(stored.joined(separator: "\n"))")
    }

    @Test func `one function pauses a connection for a reply, and one ends the pause`() {
        let change = /(?:insert|formUnion|remove|subtract)\([^)]*\.awaitsReply/
        let paths = Tree.files(below: "Sources/Server/Node", endingIn: [".swift"])
        let changes = paths.flatMap { path in
            Tree.lines(path).filter { Tree.has($0, ".awaitsReply") && $0.contains(change) }
                .map { _ in path.split(separator: "/").last }
        }
        #expect(changes == ["Shard+PendingReplies.swift", "Shard+PendingReplies.swift"])
    }

    @Test func `every allowed member still exists`() {
        for member in allowedFolders.keys {
            let names = member.split(separator: ".").map(String.init)
            #expect(
                Self.members[names[0]]?.contains(names[1]) == true,
                "\(member) is not there any more")
        }
    }
}
