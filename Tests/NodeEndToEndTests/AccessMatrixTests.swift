import TestClient
import Testing

/// Every rule of a table, for everybody who may ask, in every way that there is to a record. `sees` and
/// `changes` say what is due; the node has no part in them.
@Suite(.serialized) struct `Every rule for everybody in every way` {
    enum Who: CaseIterable {
        /// Without a token.
        case nobody
        /// Owns the record that it is about.
        case alice
        case bob, admin
        /// An application's tokens: one whose topics name the record, one whose topics name others, and one
        /// without topics.
        case device, otherDevice, backend

        func token(_ node: TableNode) -> String? {
            switch self {
            case .nobody: nil
            case .alice: node.alice
            case .bob: node.bob
            case .admin: node.admin
            case .device: node.device
            case .otherDevice: node.otherDevice
            case .backend: node.backend
            }
        }
    }

    /// Who sees Alice's record.
    private static let sees: [(rule: String, Set<Who>)] = [
        ("public", Set(Who.allCases)),
        ("authenticated", [.alice, .bob, .admin, .device, .backend]),
        ("owner", [.alice, .admin]), ("granted", [.admin, .device]), ("admin", [.admin]),
    ]

    /// Who changes it, and who may create another.
    private static let changes: [(rule: String, Set<Who>, creates: Set<Who>)] = [
        ("owner", [.alice, .admin], creates: [.alice, .bob, .admin, .device, .backend]),
        (
            "authenticated", [.alice, .bob, .admin, .device, .backend],
            creates: [.alice, .bob, .admin, .device, .backend]
        ),
        ("granted", [.admin, .device], creates: [.admin, .device]),
        ("admin", [.admin], creates: [.admin]),
    ]

    @Test(arguments: NodeConfig.few)
    func `a record is shown to those who may see it, and to nobody else`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode(config, ["--test-routes", "--test-limit", "idle-timeout=1h"])
        var cells = 0
        for (rule, audience) in Self.sees {
            // The devices' tokens name keys of tables that begin so.
            let table = node.table("sight")
            expect(201, try node.asAlice().put("/\(table)/key/hers", "\"secret\""))
            try node.setRule(rule, table)
            for who in Who.allCases {
                let caller = Caller(try node.server.connect(), who.token(node))
                let isDue = audience.contains(who)
                for (way, isShown) in try Self.reads(caller, table, node.server, isDue: isDue) {
                    #expect(isShown == isDue, "\(way), \(rule), \(who)")
                    cells += 1
                }
            }
        }
        print("cells read: \(cells)")
        #expect(cells == 5 * Who.allCases.count * 12)
    }

    /// Whether each way to the table shows the record.
    private static func reads(
        _ caller: Caller, _ table: String, _ server: Server, isDue: Bool
    ) throws -> [(String, Bool)] {
        func shows(_ reply: Reply) -> Bool {
            if reply.status >= 400 { #expect(!reply.text.contains("secret")) }
            return reply.status == 200 && reply.text.contains("hers")
                || reply.text.contains("secret")
        }
        func isAllowed(_ operation: String) throws -> Bool {
            let socket = try server.socket("/ws", caller.credentials)
            let reply = try socket.request("{\"id\":1,\"table\":\"\(table)\",\(operation)}")
            return reply["status"]?.int == 200
                && (reply.text.contains("hers") || reply.text.contains("secret"))
        }
        func stream(_ target: String) throws -> Bool {
            let feed = try Feed(try server.connect(), target, caller.credentials)
            guard feed.isOpen else { return false }
            if isDue { return try feed.next() != nil }
            // Who may see none of many records is told nothing. A heartbeat follows the present state.
            let before = feed.comments
            var isShown = false
            try eventually {
                try server.advanceClock(ms: 15_000)
                isShown = try feed.next(withinMs: 20) != nil
                return isShown || feed.comments > before
            }
            return isShown
        }
        return [
            ("GET", shows(try caller.get("/\(table)/key/hers"))),
            ("HEAD", try caller.head("/\(table)/key/hers").status == 200),
            ("a page of keys", shows(try caller.get("/\(table)/keys?prefix=h&limit=5"))),
            ("all keys", shows(try caller.get("/\(table)/keys"))),
            ("all records", shows(try caller.get("/\(table)/store"))),
            ("many keys", shows(try caller.post("/\(table)/keys", "[\"hers\"]"))),
            ("subscribe to a key", try stream("/\(table)/subscribe/hers")),
            ("subscribe to a prefix", try stream("/\(table)/subscribe?prefix=h")),
            ("subscribe to a topic", try stream("/subscribe?topic=\(table)/hers")),
            ("count listeners", try caller.get("/\(table)/subscribers/hers").status == 200),
            ("get on /ws", try isAllowed("\"op\":\"get\",\"key\":\"hers\"")),
            ("keys on /ws", try isAllowed("\"op\":\"keys\"")),
        ]
    }

    @Test(arguments: NodeConfig.few)
    func `a record is changed by those who may, and by nobody else`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        var cells = 0
        for (rule, owners, makers) in Self.changes {
            let table = node.table("sight")
            let hers = Who.allCases.flatMap { who in (1...6).map { "\"\(who)-\($0)\":{}" } }
            expect(
                200, try node.asAlice().post("/\(table)/store", "{\(hers.joined(separator: ","))}"))
            try node.setRule(rule, table, "write")
            for who in Who.allCases {
                let caller = Caller(try node.server.connect(), who.token(node))
                for (way, isDone) in try Self.writes(caller, table, node.server, "\(who)") {
                    let isDue = (way.hasPrefix("create") ? makers : owners).contains(who)
                    #expect(isDone == isDue, "\(way), \(rule), \(who)")
                    cells += 1
                }
            }
        }
        print("cells written: \(cells)")
        #expect(cells == 4 * Who.allCases.count * 8)
    }

    /// Whether each way changes a record of Alice's, of which each has one, or makes a new one.
    private static func writes(
        _ caller: Caller, _ table: String, _ server: Server, _ name: String
    ) throws -> [(String, Bool)] {
        let socket = try server.socket("/ws", caller.credentials)
        func isDone(_ reply: Reply) -> Bool {
            #expect(reply.status < 500)
            return reply.status < 300
        }
        func isAllowed(_ operation: String) throws -> Bool {
            let reply = try socket.request("{\"id\":1,\"table\":\"\(table)\",\(operation)}")
            return (reply["status"]?.int ?? 500) < 300
        }
        let key = "/\(table)/key/\(name)"
        return [
            ("put", isDone(try caller.put("\(key)-1", "{}"))),
            ("patch", isDone(try caller.patch("\(key)-2", "{\"a\":1}"))),
            ("put many", isDone(try caller.post("/\(table)/store", "{\"\(name)-3\":{}}"))),
            ("delete", isDone(try caller.delete("\(key)-4"))),
            ("put on /ws", try isAllowed("\"op\":\"put\",\"key\":\"\(name)-5\",\"value\":{}")),
            ("delete on /ws", try isAllowed("\"op\":\"delete\",\"key\":\"\(name)-6\"")),
            ("create", isDone(try caller.put("\(key)-new", "1"))),
            ("create many", isDone(try caller.post("/\(table)/store", "{\"\(name)-more\":1}"))),
        ]
    }
}
