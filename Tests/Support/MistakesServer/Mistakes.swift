import FeatureKit

/// A feature that makes each mistake that compiles. Tests/System/features shows whom they hurt.
enum Mistakes: Feature {
    /// Only a false promise to the compiler gets a client out of its handler. One shard uses it.
    private final class Hoard: @unchecked Sendable {
        var calls: [Call] = []
        var sessions: [Session] = []
    }

    private struct Secret: Error { let text = "only for the log" }

    static func declare(in server: inout Declarations) {
        declareReplies(in: &server)
        declareStorage(in: &server)
        declareHoarding(in: &server)
    }

    private static func declareReplies(in server: inout Declarations) {
        server.route(.post, "/wrong/echo", summary: "Echo", bodyMax: 1 << 20) { call in
            call.reply(body: call.body)
        }
        server.route(.get, "/wrong/bytes/{count}", summary: "A long reply") { call in
            call.reply(body: repeatElement(0x78, count: Int(call["count"]) ?? 0))
        }
        server.route(.get, "/wrong/header", summary: "Echo", query: ["name", "value"]) { call in
            call.addHeader(call.query("name") ?? "", call.query("value") ?? "")
            call.reply(.noContent)
        }
        server.route(.get, "/wrong/silent", summary: "No reply") { call in
            call.record("things", "a").get { _ in }
        }
        server.route(.get, "/wrong/twice", summary: "Two replies") { call in
            call.reply(json: ["reply": 1])
            call.reply(json: ["reply": 2])
        }
        server.route(.get, "/wrong/throw", summary: "Any error") { _ in throw Secret() }
        server.route(.get, "/wrong/count/{last}", summary: "Numbers, or a failure") { call in
            var number = 0
            call.stream(as: "text/plain") {
                number += 1
                if call["last"] == "fail", number > 3 { throw Secret() }
                if call["last"] == "empty" { return [] }
                if call["last"] == "reply" { call.reply(.notFound) }
                return number > Int(call["last"]) ?? .max ? nil : Array("\(number)\n".utf8)
            }
        }
    }

    private static func declareStorage(in server: inout Declarations) {
        server.route(.post, "/wrong/log/{key...}", summary: "Append", bodyMax: 1 << 20) { call in
            call.log("things", call["key"]).append(try JSON(parsing: call.body)) { offset in
                call.reply(.created, json: ["offset": offset])
            }
        }
        server.route(.get, "/wrong/log/{key...}", summary: "Read", query: ["follow"]) { call in
            let follows = call.query("follow") != nil
            call.log("things", call["key"]).stream(from: follows ? .end : .start, follows: follows)
            {
                guard $0.value.string != "poison" else { throw Secret() }
                return $0.value.text + "\n"
            }
        }
        server.route(.put, "/wrong/admin/{key}", summary: "Write for anyone") { call in
            call.record("things", call["key"]).asAdmin.put(call.text.json)
            call.log("things", "audit").appendAsAdmin(call["key"].json) { _ in
                call.reply(.noContent)
            }
        }
        server.route(.post, "/wrong/chain/{count}", summary: "Many operations") { call in
            let record = call.record("things", "chain")
            var first: JSON?
            record.put(0.json)
            record.get { first = $0 }
            for number in 1...(Int(call["count"]) ?? 1) { record.put(number.json) }
            record.publish("done".json)
            record.get { last in
                record.delete { call.reply(json: ["first": first, "last": last, "deleted": $0]) }
            }
        }
    }

    private static func declareHoarding(in server: inout Declarations) {
        let hoard = Hoard()
        server.route(.post, "/wrong/keep", summary: "Keep the call", bodyMax: 1 << 20) { call in
            hoard.calls.append(call)
            call.reply(.noContent)
        }
        server.route(.post, "/wrong/haunt", summary: "Use what was kept") { call in
            for client in hoard.calls + hoard.sessions as [Client] {
                client.record("things", "ghost").asAdmin.put("boo".json)
            }
            for kept in hoard.calls { kept.reply(body: "boo\n".utf8) }
            for kept in hoard.sessions { kept.send("boo\n") }
            call.reply(json: ["kept": hoard.calls.count + hoard.sessions.count])
            hoard.calls = []
            hoard.sessions = []
        }
        server.listen("wrong", help: "Address of the mistakes.") { session, line in
            let words = line.split(separator: " ", maxSplits: 1).map(String.init) + ["", ""]
            switch words[0] {
            case "keep": hoard.sessions.append(session)
            case "remember": session[String(words[1].prefix(8))] = words[1]
            case "remember-refused":
                session.record("things", "a").put(1.json)
                session[String(words[1].prefix(8))] = words[1]
            case "history":
                session.log("things", words[1]).stream(from: .start, follows: false) {
                    $0.value.text + "\n"
                }
            case "echo": session.readBytes(Int(words[1]) ?? 0) { session.send(bytes: $0) }
            default: throw Secret()
            }
            session.send("OK\n")
        }
    }
}
