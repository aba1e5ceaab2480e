import Testing

/// The parts of `Shard`: the property, the file that declares its members, and the folder that owns it.
/// Swift has no access level for a folder, so this test stands in for one. The store is a module.
private let parts: [String: String] = [
    "turn": "Shard/Turn", "transport": "Transport/Transport", "peers": "Member/Peers",
    "transactions": "Transactions/OpenTransactions",
    "snapshots": "Commit/Snapshots", "mail": "Mail/Mail", "live": "Live/Live",
    "accounts": "HTTP/Accounts/ShardAccounts", "http": "HTTP/HTTPState",
    "metrics": "Operations/Metrics",
    "resp": "RESP/RESPState",
]

/// For each member, the other folders that may use it. An empty list allows all folders. The `Shard`
/// folder may use every member.
private let allowedFolders: [String: [String]] = [
    "turn.nowMs": [], "turn.wallMs": [], "turn.number": [], "turn.startNs": [], "turn.date": [],
    "turn.shareStartNs": ["Transactions"], "turn.isClockDue": ["RESP"],
    "metrics.counters": [], "metrics.shown": ["Live", "RESP"], "metrics.notes": ["RESP"],

    "transport.slotCount": ["HTTP", "Live"],
    "transport.lineNumbers": ["Commit", "Live", "Operations"],
    "transport.openCount": ["Operations"], "transport.pool": ["Operations"],
    // Records are fetched while the driver still has the batch; events are sent without a copy.
    "transport.driver": ["Commit", "HTTP", "Live"],

    "peers.exchange": ["Operations", "Spread"], "peers.leaseWaiters": ["RESP"],
    "peers.isNew": ["Start"], "peers.groupWaiters": ["RESP"],
    // A sweep is a walk.
    "peers.walks": ["Spread"], "peers.retryMs": ["Spread"],
    "peers.flows": ["Spread"], "peers.hasQueued": ["Spread"], "peers.passing": ["HTTP", "Spread"],
    "transactions.activeWriters": ["Commit"], "transactions.blocksAllWriters": ["Commit"],
    "transactions.blocksLongWriters": ["Commit", "RESP"], "transactions.longWriters": ["Commit"],
    "transactions.locks": ["Member", "RESP"], "transactions.unlockedKeys": ["RESP"],

    "mail.pending": [], "mail.backlogs": ["HTTP", "Live", "RESP"],
    "mail.revealingAnswers": ["Commit", "RESP"], "mail.postponed": ["HTTP"],
    "mail.prefixRequests": ["HTTP"], "mail.gatherings": ["Spread"],
    "mail.deferringPlace": ["Operations"],
    "mail.askedReads": ["HTTP"], "mail.deferBuffer": ["HTTP", "Transport"],

    // A WebSocket is a subscriber in another format.
    "live.subscribers": ["Mail", "Operations", "Transport", "WebSocket"],
    "live.publisher": ["Mail"],

    "accounts.authenticator": [], "accounts.rates": ["WebSocket"],
    "accounts.grants": ["Spread"],
    "accounts.service": ["Start"], "accounts.keyRing": ["Member"],

    // Route handlers need the request's head and a buffer to decode its target.
    "http.head": ["Member"], "http.scratch": ["Operations", "WebSocket"],
    "http.aheadHashes": ["RESP"], "http.socketSerial": ["WebSocket"],

    // A transaction runs commands, and answers as they do.
    "resp.channels": ["Transactions"], "resp.continues": ["Transactions"],
    "resp.lookup": ["Operations", "Transactions"], "resp.mustSend": ["Transactions"],
    "resp.mutes": ["Transactions"], "resp.out": ["Operations", "Transactions"],
    "resp.waitingWriters": ["Transactions"], "resp.stalled": ["Mail", "Transactions"],
    "resp.called": ["Member"],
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
            Tree.lines("Sources/Node/\(file).swift").compactMap { line in
                guard line.hasPrefix("    "), !line.hasPrefix("     ") else { return nil }
                let words = line.split(separator: " ")
                guard words.count > 1, words[0] == "let" || words[0] == "var" else { return nil }
                return String(words[1].prefix { $0.isLetter || $0.isNumber })
            })
    }

    private static func breaches(in lines: [Substring], folder: String) -> [String] {
        guard folder != "Shard" else { return [] }
        return lines.flatMap { uses(in: $0, of: members) }.filter { name in
            let part = String(name.prefix { $0 != "." })
            if parts[part]?.hasPrefix(folder + "/") == true { return false }
            guard let open = allowedFolders[name] else { return true }
            return !open.isEmpty && !open.contains(folder)
        }
    }

    @Test func `a part's state is named only where the table says`() {
        for path in Tree.files(below: "Sources/Node", endingIn: [".swift"]) {
            let folder = path.split(separator: "/")[2]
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
        let lines = Tree.lines("Sources/Node/Shard/Shard.swift")
        let stored = lines.filter { line in
            let words = line.split(separator: " ").drop { $0 == "private" }
            return line.hasPrefix("    ") && !line.hasPrefix("     ")
                && (words.first == "let" || words.first == "var") && !line.hasSuffix("{")
                && !line.contains("{ ")
        }
        #expect((9...15).contains(stored.count), "\(stored.joined(separator: "\n"))")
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
