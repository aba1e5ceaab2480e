import Keyspace
import TestBytes
import Testing
import Wire

@testable import HTTPAPI

@Suite("Bodies of the table API") struct TablesBodyTests {
    private func value(_ body: String) -> String {
        withExact(bytes(body)) { body in
            switch BodyField.value.find(in: body.bytes) {
            case .found(let range): text(UnsafeRawBufferPointer(rebasing: body[range]))
            case .refused(let fault): BodyField.value.errorText(for: fault, in: body.bytes).text
            }
        }
    }

    enum Form: CaseIterable { case store, keys }

    private func check(
        _ walk: ManyKeysParser, in body: RawSpan, scratch: ByteWriter
    ) -> (last: ManyKeysValidator.Step, isOverridden: [Bool]) {
        var check = ManyKeysValidator(walk)
        while true {
            let step = check.next(in: body, hashing: KeyHash(seed: 7), scratch: scratch)
            if step != .item { return (step, check.isOverridden) }
        }
    }

    /// The keys and values a walk yields, then how it ended.
    private func walk(_ form: Form, _ body: [UInt8]) -> [String] {
        withExact(body) { body in
            withScratch(ManyKeysParser.scratchBytesMin) { scratch in
                let scratch = ByteWriter(scratch, capacity: ManyKeysParser.scratchBytesMin)
                var walk =
                    form == .store
                    ? ManyKeysParser.forRecords(body.bytes)
                    : ManyKeysParser.forKeys(body.bytes)
                let checked = check(walk, in: body.bytes, scratch: scratch)
                var steps: [String] = []
                while true {
                    switch walk.next(in: body.bytes, scratch: scratch) {
                    case .item(let key, let value):
                        steps.append(text(key) + (value.isEmpty ? "" : "=" + text(value)))
                        continue
                    case .end:
                        if checked.last != .end || checked.isOverridden.count != steps.count {
                            steps.append("check disagrees")
                        }
                        if case .end = walk.next(in: body.bytes, scratch: scratch) { return steps }
                        return steps + ["goes on"]
                    case .refused(let refusal):
                        if checked.last != .refused(refusal) { steps.append("check disagrees") }
                        steps.append("! \(refusal.errorText(in: body.bytes).text)")
                        if case .refused(refusal) = walk.next(in: body.bytes, scratch: scratch) {
                            return steps
                        }
                        return steps + ["goes on"]
                    }
                }
            }
        }
    }

    private func walk(_ form: Form, _ body: String) -> [String] { walk(form, bytes(body)) }

    @Test func `the value of a write is found, as it was sent`() {
        #expect(value("{\"value\":1}") == "1")
        #expect(value(" { \"value\" : {\"a\" : [1, 2]} } ") == "{\"a\" : [1, 2]}")
        #expect(value("{\"owner\":\"x\",\"value\":null,\"version\":3}") == "null")
        #expect(value("{\"\\u0076alue\":\"v\"}") == "\"v\"")
        #expect(value("{\"timestamp\":{\"value\":1},\"value\":2}") == "2")
    }

    @Test func `a body without one value is refused with a message`() {
        #expect(
            value("{}") == "The body has no field 'value': it should look like {\"value\":1}")
        #expect(value("{\"Value\":1}").hasPrefix("Unknown field 'Value'"))
        #expect(value("{\"value\":1,\"ttl\":30}").hasPrefix("Unknown field 'ttl'"))
        #expect(value("{\"value\":1,\"ttl\":30}").contains("?ttl=30s"))
        #expect(value("{\"value\":1,\"expires_at\":30}").hasPrefix("Unknown field 'expires_at'"))
        #expect(value("{\"value\":1,\"value\":1}") == "The body has more than one field 'value'")
        #expect(value("{\"value\":1,\"v\\u0061lue\":1}").contains("more than one"))
        #expect(value("") == "The body is empty, not JSON")
        #expect(value("[1]") == "The body is not an object: it should look like {\"value\":1}")
        #expect(value("1").hasPrefix("The body is not an object"))
        #expect(
            value("{\"value\":tru}")
                == "The body is not JSON at byte 12: only true, false and null may stand without quotes"
        )
        #expect(
            value("{\"value\":1} x")
                == "The body is not JSON at byte 12: there is extra data after the JSON value")
    }

    @Test func `a body with very many fields is refused without reading them all`() {
        func body(repeating member: String, count: Int) -> String {
            "{\"value\":1" + String(repeating: ",\(member):0", count: count)
        }
        let most = BodyField.extraFieldsMax
        #expect(value(body(repeating: "\"owner\"", count: most) + "}") == "1")
        // These bodies have no end, which would be the error if they were read that far.
        #expect(value(body(repeating: "\"owner\"", count: most + 1)).contains("too many fields"))
        #expect(value(body(repeating: "\"value\"", count: most + 1)).contains("more than one"))
        #expect(value(body(repeating: "\"x\"", count: most + 1)).hasPrefix("Unknown field 'x'"))
    }

    @Test func `every truncation of a body is refused`() {
        let whole = "{\"owner\":[\"\\u00e4\"],\"value\":{\"b\":1.5e3}}"
        for count in 0..<whole.utf8.count {
            let found = withExact(Array(bytes(whole)[..<count])) { body in
                if case .refused(.invalid) = BodyField.value.find(in: body.bytes) { return true }
                return false
            }
            #expect(found, "\(count)")
        }
        #expect(value(whole) == "{\"b\":1.5e3}")
    }

    @Test func `many keys are stored from one object`() {
        #expect(walk(.store, "{}") == [])
        #expect(walk(.store, "{\"a\":1, \"b\" : [2] }") == ["a=1", "b=[2]"])
        #expect(walk(.store, "{\"a\\/b\":1,\"\\u00e4\\u0000\":\"x\"}") == ["a/b=1", "ä\0=\"x\""])
        #expect(walk(.store, "{\"a\":1,\"a\":2}") == ["a=1", "a=2"])
    }

    @Test func `of a key that is there more than once the last is the one that counts`() {
        func overridden(_ form: Form, _ body: String) -> [Int] {
            withExact(bytes(body)) { body in
                withScratch(ManyKeysParser.scratchBytesMin) { scratch in
                    let scratch = ByteWriter(scratch, capacity: ManyKeysParser.scratchBytesMin)
                    let walk =
                        form == .store
                        ? ManyKeysParser.forRecords(body.bytes)
                        : ManyKeysParser.forKeys(body.bytes)
                    let flags = check(walk, in: body.bytes, scratch: scratch).isOverridden
                    return flags.indices.filter { flags[$0] }
                }
            }
        }
        #expect(overridden(.store, "{}") == [])
        #expect(overridden(.store, "{\"a\":1}") == [])
        #expect(overridden(.store, "{\"a\":1,\"b\":2,\"aa\":3}") == [])
        #expect(overridden(.store, "{\"a\":1,\"b\":2,\"a\":3}") == [0])
        #expect(overridden(.store, "{\"b\":0,\"a\":1,\"a\":2,\"a\":3}") == [1, 2])
        // However it is spelled.
        #expect(overridden(.store, "{\"a\":1,\"\\u0061\":2,\"c\":3}") == [0])
        #expect(overridden(.store, "{\"\\u0061\":1,\"a\":2,\"\\u0061\":3}") == [0, 1])
        #expect(overridden(.keys, "[\"a\",\"b\",\"\\u0061\",\"b\"]") == [0, 1])
        let same = Array(repeating: "\"k\"", count: 1000).joined(separator: ",")
        #expect(overridden(.keys, "[\(same)]") == Array(0..<999))
        let longest = String(repeating: "k", count: 1024)
        #expect(overridden(.keys, "[\"\(longest)\",\"\(longest)\"]") == [0])
    }

    @Test func `many keys are read from a list or from an object with one`() {
        #expect(walk(.keys, "[]") == [])
        #expect(walk(.keys, " [\"a\", \"b\\n\"] ") == ["a", "b\n"])
        #expect(walk(.keys, "{\"keys\":[\"a\",\"b\"]}") == ["a", "b"])
        #expect(walk(.keys, "{\"x\":1,\"keys\":[]}").last?.contains("Unknown field 'x'") == true)
    }

    @Test func `a body about many keys that is wrong is refused where it is`() {
        #expect(
            walk(.store, "[]") == [
                "! The body is not an object: it should look like {\"KEY\":1,\"OTHER\":2}"
            ])
        #expect(walk(.store, "{\"a\":1,\"\":2}") == ["a=1", "! A key must be 1 to 1024 bytes"])
        #expect(walk(.store, "{\"a\":1,}").first == "a=1")
        #expect(walk(.store, "{\"a\":1,}").last?.hasPrefix("!") == true)
        #expect(
            walk(.store, "{\"\\ud800\":1}") == [
                "! The body is not JSON at byte 2: a \\u surrogate lacks its other half"
            ])
        #expect(walk(.keys, "[\"\"]") == ["! A key must be 1 to 1024 bytes"])
        #expect(walk(.keys, "[\"a\",1]") == ["a", "! Keys must be strings, as in [\"a\",\"b\"]"])
        #expect(walk(.keys, "[[\"a\"]]") == ["! Keys must be strings, as in [\"a\",\"b\"]"])
        #expect(walk(.keys, "{}").last?.contains("no field 'keys'") == true)
        #expect(walk(.keys, "{\"keys\":[],\"keys\":[]}").last?.contains("more than one") == true)
        for body in ["{\"keys\":{}}", "\"a\""] {
            #expect(walk(.keys, body).first?.hasPrefix("! The body is not a list of keys") == true)
        }
        #expect(walk(.keys, "") == ["! The body is empty, not JSON"])
    }

    @Test func `a key of a body has at most 1024 bytes, counted decoded`() {
        let longest = String(repeating: "k", count: 1024)
        let escaped = String(repeating: "\\u006b", count: 1024)
        #expect(walk(.store, "{\"\(longest)\":1}") == [longest + "=1"])
        #expect(walk(.store, "{\"\(escaped)\":1}") == [longest + "=1"])
        #expect(walk(.keys, "[\"\(longest)\"]") == [longest])
        #expect(walk(.keys, "[\"\(escaped)\"]") == [longest])
        for form in Form.allCases {
            for long in [longest + "k", escaped + "k", longest + "\\n"] {
                let body = form == .store ? "{\"\(long)\":1}" : "[\"\(long)\"]"
                #expect(walk(form, body) == ["! A key must be 1 to 1024 bytes"])
            }
        }
    }

    @Test func `one request has at most 100000 keys`() {
        let most = Array(repeating: "\"k\"", count: ManyKeysParser.keysMax).joined(separator: ",")
        #expect(walk(.keys, "[\(most)]").count == 100_000)
        let tooMany = walk(.keys, "[\(most),\"k\"]")
        #expect(tooMany.count == 100_001)
        #expect(tooMany.last == "! At most 100000 keys can be in one request: send several")
    }

    @Test func `every truncation and any bytes are walked to an answer`() {
        let whole = bytes("{\"keys\":[\"a\\u00e4\",\"b\"],\"c\":{\"d\":[1]}}")
        for count in 0..<whole.count {
            for form in Form.allCases {
                #expect(walk(form, Array(whole[..<count])).last?.hasPrefix("!") == true)
            }
        }
        var random = SplitMix(state: 7)
        var good = 0
        for _ in 0..<20_000 {
            let body = random.bytes(upTo: 12, from: Array("[[]\"\"\"a\\,,:{}1 ".utf8) + [0xFF])
            for form in Form.allCases {
                let steps = walk(form, body)
                #expect(!steps.contains("check disagrees") && !steps.contains("goes on"))
                if steps.last?.hasPrefix("!") != true { good += 1 }
            }
        }
        #expect(good > 10)
    }

    // MARK: Settings of a table

    private func settings(_ body: String) -> TableSettingsBody.Parsed {
        withExact(bytes(body)) { TableSettingsBody.parse($0.bytes) }
    }

    @Test func `a table's settings are read, and what is left out stays`() {
        #expect(settings("{}") == .settings(.init()))
        #expect(settings("{\"read\":\"public\"}") == .settings(.init(read: .open)))
        #expect(
            settings("{\"read\":\"owner\",\"consistency\":\"strong\"}")
                == .settings(.init(read: .owner, consistency: .strong)))
        #expect(
            settings("{\"read\":\"granted\",\"write\":\"admin\"}")
                == .settings(.init(read: .granted, write: .admin)))
        #expect(
            settings("{\"consistency\":\"eventual\",\"read\":\"authentic\\u0061ted\"}")
                == .settings(.init(read: .authenticated, consistency: .eventual)))
    }

    @Test(arguments: [
        (#"{"keep":50,"keep_for":"720h"}"#, #","keep":50,"keep_for":"30d""#),
        (#"{"keep_for":"1h30m"}"#, #","keep_for":"90m""#),
        (#"{"keep_for":"1s1ms"}"#, #","keep_for":"1001ms""#),
        (#"{"keep":0,"keep_for":0}"#, ""), (#"{"keep_for":"0"}"#, ""),
    ])
    func `a table's retention is stored as it was set`(_ body: String, _ members: String) throws {
        var tables = Tables(seed: 1)
        let number = tables.findOrCreate(bytes("t").bytes, in: .shared)
        var info = tables[try #require(number)]
        guard case .settings(let change) = settings(body) else {
            Issue.record("refused")
            return
        }
        change.apply(to: &info, inherited: TableRules())
        let stored = written { TableSettingsBody.writeStored(info, into: &$0) }
        #expect(stored == #"{"table":0\#(members)}"#)

        // Another node has had other limits.
        var other = info
        other.retention = LogRetention(count: 7, ageMs: 7)
        TableSettingsBody.readStored(bytes(stored))?.apply(to: &other, inherited: TableRules())
        #expect(other.retention == info.retention)
    }

    @Test func `the mark of an ordered table is stored, and no later rule takes it away`() throws {
        var tables = Tables(seed: 1)
        let number = tables.findOrCreate(bytes("t").bytes, in: .shared)
        let fresh = tables[try #require(number)]
        func reloaded(_ info: TableInfo) -> TableInfo {
            var loaded = fresh
            let stored = written { TableSettingsBody.writeStored(info, into: &$0) }
            TableSettingsBody.readStored(bytes(stored))?.apply(to: &loaded, inherited: TableRules())
            return loaded
        }
        var info = fresh
        TableSettings.firstLog.apply(to: &info, inherited: TableRules())
        #expect(reloaded(info).isOrdered && !reloaded(info).isConfigured)
        TableSettings(consistency: .strong).apply(to: &info, inherited: TableRules())
        #expect(reloaded(info).isOrdered && reloaded(info).isConfigured)
    }

    @Test func `the rule logs is refused, and ignored where it was stored`() {
        let body = #"{"read":"owner","logs":"eventual"}"#
        #expect(settings(body) == .refused(.logs))
        #expect(TableSettingsBody.readStored(bytes(body))?.read == .owner)
        #expect(settings(#"{"ordered":true}"#) == .refused(.unknownField(1..<10)))
    }

    @Test func `a retention that is no number or duration is refused`() {
        for value in ["-1", "1.5", "\"5\"", "null"] {
            #expect(settings("{\"keep\":\(value)}") == .refused(.badKeep))
        }
        for value in ["30", "\"30\"", "\"\"", "\"a month\"", "null"] {
            #expect(settings("{\"keep_for\":\(value)}") == .refused(.badKeepFor))
        }
    }

    @Test func `settings that are not ours are refused`() {
        for body in ["{\"read\":\"Public\"}", "{\"read\":null}", "{\"read\":[\"public\"]}"] {
            #expect(settings(body) == .refused(.badRead))
        }
        #expect(settings("{\"write\":\"public\"}") == .refused(.badWrite))
        for body in ["{\"consistency\":\"inherited\"}", "{\"consistency\":1}"] {
            #expect(settings(body) == .refused(.badConsistency))
        }
        #expect(settings("{\"spread\":\"true\"}") == .refused(.badSpread))
        #expect(settings("{\"raed\":\"owner\"}") == .refused(.unknownField(1..<7)))
        #expect(
            settings("{\"read\":\"owner\",\"read\":\"public\"}") == .refused(.repeatedField))
        #expect(settings("[]") == .refused(.invalid(offset: 0, .notAnObject)))
        #expect(settings("{\"read\":\"owner\"") == .refused(.invalid(offset: 15, .unexpectedEnd)))
    }

    @Test func `what is shown of a table can be sent back`() {
        for (read, write) in zip(ReadRule.allCases, [.owner] + WriteRule.allCases) {
            for consistency in [TableConsistency.eventual, .ordered, .strong] {
                let shown = withExact(bytes("t.-1")) { name in
                    written(name.count + 2 + TableSettingsBody.rulesBytesMax) {
                        TableSettingsBody.write(
                            name.bytes, rules: TableRules(read: read, write: write),
                            consistency: consistency, spread: false, into: &$0)
                    }
                }
                #expect(
                    settings(shown)
                        == .settings(
                            .init(
                                read: read, write: write, consistency: consistency, spread: false)
                        ))
            }
        }
        let shown = withExact(bytes("t")) { name in
            written {
                TableSettingsBody.write(
                    name.bytes, rules: TableRules(), consistency: .strong, spread: true,
                    into: &$0)
            }
        }
        #expect(
            shown
                == "{\"table\":\"t\",\"read\":\"public\",\"write\":\"owner\",\"consistency\":\"strong\",\"spread\":true}"
        )
    }
}
