import Glibc
import Testing

@testable import Wire

@Suite("JSON merge patch") struct JSONMergePatchTests {
    /// RFC 7396 appendix A, row by row, the results written as this writes them.
    @Test(arguments: [
        ("{\"a\":\"b\"}", "{\"a\":\"c\"}", "{\"a\":\"c\"}"),
        ("{\"a\":\"b\"}", "{\"b\":\"c\"}", "{\"a\":\"b\",\"b\":\"c\"}"),
        ("{\"a\":\"b\"}", "{\"a\":null}", "{}"),
        ("{\"a\":\"b\",\"b\":\"c\"}", "{\"a\":null}", "{\"b\":\"c\"}"),
        ("{\"a\":[\"b\"]}", "{\"a\":\"c\"}", "{\"a\":\"c\"}"),
        ("{\"a\":\"c\"}", "{\"a\":[\"b\"]}", "{\"a\":[\"b\"]}"),
        ("{\"a\":{\"b\":\"c\"}}", "{\"a\":{\"b\":\"d\",\"c\":null}}", "{\"a\":{\"b\":\"d\"}}"),
        ("{\"a\":[{\"b\":\"c\"}]}", "{\"a\":[1]}", "{\"a\":[1]}"),
        ("[\"a\",\"b\"]", "[\"c\",\"d\"]", "[\"c\",\"d\"]"),
        ("{\"a\":\"b\"}", "[\"c\"]", "[\"c\"]"),
        ("{\"a\":\"foo\"}", "null", "null"),
        ("{\"a\":\"foo\"}", "\"bar\"", "\"bar\""),
        ("{\"e\":null}", "{\"a\":1}", "{\"e\":null,\"a\":1}"),
        ("[1,2]", "{\"a\":\"b\",\"c\":null}", "{\"a\":\"b\"}"),
        ("{}", "{\"a\":{\"bb\":{\"ccc\":null}}}", "{\"a\":{\"bb\":{}}}"),
    ])
    func `does what the RFC's examples say`(_ target: String, _ patch: String, _ result: String) {
        #expect(merged(target, patch) == result)
    }

    @Test(arguments: [
        // Untouched members keep their bytes, and all keep their positions.
        (
            "{ \"a\" : 1.50 ,\"b\":[ 1, 2 ], \"\\u0063\":{ \"x\" : 1 }}", "{\"b\":2}",
            "{\"a\" : 1.50,\"b\":2,\"\\u0063\":{ \"x\" : 1 }}"
        ),
        (
            "{\"z\":1,\"y\":2,\"x\":3}", "{\"x\":4,\"w\":5,\"z\":6,\"v\":7}",
            "{\"z\":6,\"y\":2,\"x\":4,\"w\":5,\"v\":7}"
        ),
        (
            "{\"a\":{\"b\":{\"c\":1,\"d\":2},\"e\":3},\"f\":4}",
            "{\"a\":{\"b\":{\"c\":null,\"g\":{}}}}",
            "{\"a\":{\"b\":{\"d\":2,\"g\":{}},\"e\":3},\"f\":4}"
        ),
        // A name is what it decodes to.
        ("{\"\\u0061\":1}", "{\"a\":2}", "{\"\\u0061\":2}"),
        ("{\"a\":1}", "{\"\\u0061\":2}", "{\"a\":2}"),
        ("{\"😀\":1}", "{\"\\ud83d\\ude00\":null}", "{}"),
        ("{\"\":1}", "{\"\":{\"\":2}}", "{\"\":{\"\":2}}"),
        // Of repeated names the last one counts, and what is not patched is left alone.
        ("{\"a\":1,\"b\":2,\"a\":3}", "{\"a\":4}", "{\"b\":2,\"a\":4}"),
        ("{\"a\":1,\"b\":2,\"a\":3}", "{\"a\":null}", "{\"b\":2}"),
        ("{\"a\":1,\"b\":2,\"a\":3}", "{\"b\":4}", "{\"a\":1,\"b\":4,\"a\":3}"),
        ("{\"a\":{\"x\":1},\"a\":{\"y\":2}}", "{\"a\":{\"z\":3}}", "{\"a\":{\"y\":2,\"z\":3}}"),
        ("{\"a\":{\"x\":1},\"a\":{\"y\":2}}", "{\"a\":{\"x\":3}}", "{\"a\":{\"y\":2,\"x\":3}}"),
        ("{\"a\":{\"x\":1},\"a\":5}", "{\"a\":{\"x\":3}}", "{\"a\":{\"x\":3}}"),
        ("{\"a\":5,\"a\":{\"x\":1}}", "{\"a\":{\"x\":3}}", "{\"a\":{\"x\":3}}"),
        ("{}", "{\"a\":1,\"b\":2,\"a\":3}", "{\"b\":2,\"a\":3}"),
        ("{\"a\":0}", "{\"a\":1,\"a\":null}", "{}"),
        ("{\"a\":0}", "{\"a\":null,\"a\":1}", "{\"a\":1}"),
        ("{}", "{\"a\":{\"b\":1},\"a\":{\"c\":2}}", "{\"a\":{\"c\":2}}"),
        // Objects in place of something else lose their nulls, arrays don't.
        ("{\"a\":1}", "{\"a\":{\"b\":null,\"c\":{\"d\":null}}}", "{\"a\":{\"c\":{}}}"),
        ("{}", "{\"a\":[null,{\"b\":null}]}", "{\"a\":[null,{\"b\":null}]}"),
        ("{\"a\":null}", "{\"a\":{}}", "{\"a\":{}}"),
        ("{\"a\":{\"b\":1}}", "{\"a\":{}}", "{\"a\":{\"b\":1}}"),
        (" {\"a\":1} ", " {} ", "{\"a\":1}"), ("{}", "  7  ", "7"), ("5", "{\"a\":1}", "{\"a\":1}"),
        ("{\"k\":\"}\"}", "{\"n\":\"{\"}", "{\"k\":\"}\",\"n\":\"{\"}"),
    ])
    func `keeps what is not patched as it was sent`(
        _ target: String, _ patch: String, _ result: String
    ) {
        #expect(merged(target, patch) == result)
    }

    @Test(arguments: [
        (
            "{\"a\":1}", "{\"a\":}",
            JSONMergePatch.Outcome.invalidPatch(offset: 5, reason: .unexpectedByte)
        ),
        ("{}", "{\"a\":1}}", .invalidPatch(offset: 7, reason: .trailingBytes)),
        ("{}", "1 2", .invalidPatch(offset: 2, reason: .trailingBytes)),
        ("{}", "", .invalidPatch(offset: 0, reason: .unexpectedEnd)),
        ("{}", "{\"a\":{\"b\":1}", .invalidPatch(offset: 12, reason: .unexpectedEnd)),
        ("{}", "{\"a\":{\"b\":1],\"c\":2}", .invalidPatch(offset: 11, reason: .missingComma)),
        ("{}", "{\"a\":1,}", .invalidPatch(offset: 7, reason: .missingName)),
        ("{}", "{,}", .invalidPatch(offset: 1, reason: .missingName)),
        ("{}", "{\"a\" 1}", .invalidPatch(offset: 5, reason: .missingColon)),
        ("{\"a\":1", "{\"b\":1}", .invalidTarget(offset: 6, reason: .unexpectedEnd)),
        ("{\"a\":1,}", "{}", .invalidTarget(offset: 7, reason: .missingName)),
        ("{\"a\":{\"b\":1,}}", "{\"a\":{}}", .invalidTarget(offset: 12, reason: .missingName)),
        ("{\"a\":1}x", "{}", .invalidTarget(offset: 7, reason: .trailingBytes)),
    ])
    func `says which of the two is not JSON`(
        _ target: String, _ patch: String, _ outcome: JSONMergePatch.Outcome
    ) {
        #expect(apply(Array(patch.utf8), Array(target.utf8)).outcome == outcome)
    }

    @Test func `merges as deep as values may be, and no deeper`() {
        #expect(merged(JSONExamples.objects128, JSONExamples.objects128) == JSONExamples.objects128)
        #expect(merged("{}", JSONExamples.objects128) == JSONExamples.objects128)
        let deeper = Array("{\"a\":\(JSONExamples.objects128)}".utf8)
        #expect(
            apply(deeper, Array("{}".utf8)).outcome
                == .invalidPatch(offset: 5 * 128, reason: .tooDeep))
        #expect(
            apply(Array("{\"a\":1}".utf8), deeper).outcome
                == .invalidTarget(offset: 5 * 128, reason: .tooDeep))
        let array = Array("{\"a\":\(JSONExamples.depth128)}".utf8)
        #expect(
            apply(array, Array("{}".utf8)).outcome == .invalidPatch(offset: 132, reason: .tooDeep))
    }

    @Test func `agrees with the RFC's pseudo code on random documents`() {
        var random = JSONRandom(seed: 6)
        for round in 0..<(getenv("NEEDLETAIL_SOAK") == nil ? 5000 : 500_000) {
            let depth = round % 16 == 0 ? 4 : 2
            let target = Array(
                (round % 4 == 1 ? random.document(depth: depth) : random.object(depth: depth)).utf8)
            let patch = Array(
                (round % 8 == 2 ? random.document(depth: depth) : random.object(depth: depth)).utf8)
            let (outcome, result) = apply(patch, target)
            guard case .merged = outcome, let tree = JSONTree(result) else {
                Issue.record("\(outcome) for \(text(target)) patched with \(text(patch))")
                continue
            }
            if tree != JSONTree(target)!.merged(with: JSONTree(patch)!) {
                Issue.record("\(text(target)) patched with \(text(patch)) became \(text(result))")
            }
        }
    }

    @Test func `never writes past its output, and always fits the room it asks for`() {
        var random = JSONRandom(seed: 7)
        for _ in 0..<100 {
            let target = Array(random.object(depth: 2).utf8)
            let patch = Array(random.object(depth: 2).utf8)
            let whole = apply(patch, target).result
            for capacity in 0..<whole.count {
                if apply(patch, target, capacity: capacity).outcome != .tooLarge {
                    Issue.record("\(whole.count) bytes went into \(capacity)")
                }
            }
            #expect(apply(patch, target, capacity: whole.count).result == whole)
        }
    }

    @Test func `refuses or merges damaged documents, but does not believe them`() {
        var random = JSONRandom(seed: 8)
        for _ in 0..<20_000 {
            let target = random.damaged(Array(random.object(depth: 3).utf8))
            let patch = random.damaged(Array(random.object(depth: 3).utf8))
            let outcome = apply(patch, target).outcome
            let wanted: String
            switch outcome {
            case .merged, .invalidTarget: wanted = "valid"
            default: wanted = "invalid"
            }
            #expect((verdict(patch) == .valid ? "valid" : "invalid") == wanted)
            if case .invalidTarget = outcome { #expect(verdict(target) != .valid) }
        }
    }

    @Test func `hashes each name of a large patch and its target once`() {
        let count = 32_000
        let target = object((0..<count).map { "\"key\($0)\":\($0)" })
        let patch = object(
            (0..<count).reversed().map { "\"key\($0)\":\($0 % 2 == 0 ? "null" : "1")" })
        let wanted = object((0..<count).filter { $0 % 2 == 1 }.map { "\"key\($0)\":1" })
        var hashCount = 0
        let (_, result) = apply(Array(patch.utf8), Array(target.utf8)) {
            hashCount += 1
            return Self.hash($0, $1)
        }
        #expect(text(result) == wanted)
        #expect(hashCount == 2 * count)
    }

    @Test func `tells names and objects apart when all have the same hash`() {
        let target = #"{"a":{"a":1,"b":2},"b":{"a":3},"c":4}"#
        let patch = #"{"b":{"a":null,"c":5},"a":{"b":6}}"#
        let (_, result) = apply(Array(patch.utf8), Array(target.utf8)) { _, _ in 0 }
        #expect(text(result) == #"{"a":{"a":1,"b":6},"b":{"c":5},"c":4}"#)
    }

    @Test func `refuses a patch of more members than it has a table for`() {
        let members = [String](repeating: "\"a\":1", count: JSONMergePatch.patchMembersMax)
        #expect(merged("{}", object(members)) == "{\"a\":1}")
        #expect(outcome("{}", object(members + ["\"a\":1"])) == .tooManyMembers)
    }

    @Test func `limits the target's members only in the objects that the patch changes`() {
        let widest = object([String](repeating: "\"a\":1", count: JSONMergePatch.targetMembersMax))
        #expect(merged(widest, #"{"a":2}"#) == #"{"a":2}"#)
        let nested = "{\"wide\":\(widest)}"
        #expect(outcome(nested, #"{"wide":{"a":2}}"#) == .tooManyTargetMembers)
        #expect(merged(nested, #"{"b":2}"#) == "{\"wide\":\(widest),\"b\":2}")
        #expect(merged(nested, #"{"wide":null}"#) == "{}")
    }

    @Test func `limits the escapes in names, but not in values`() {
        let most = String(repeating: "\\n", count: JSONString.escapesMax)
        let named = "{\"\(most)\":1}"
        #expect(merged(named, "{}") == named)
        #expect(merged("{}", named) == named)
        #expect(outcome(named, #"{"\n":1}"#) == .tooManyEscapes)
        #expect(outcome("{}", "{\"\(most)\\n\":1}") == .tooManyEscapes)
        let valued = "{\"a\":\"\(most)\(most)\"}"
        #expect(merged(valued, valued) == valued)
    }

    private func object(_ members: [String]) -> String { "{\(members.joined(separator: ","))}" }

    private func outcome(_ target: String, _ patch: String) -> JSONMergePatch.Outcome {
        apply(Array(patch.utf8), Array(target.utf8)).outcome
    }

    private static func hash(_ object: UInt32, _ name: RawSpan) -> UInt64 {
        var hasher = Hasher()
        hasher.combine(object)
        name.withUnsafeBytes { hasher.combine(bytes: $0) }
        return UInt64(truncatingIfNeeded: hasher.finalize())
    }

    private func apply(
        _ patch: [UInt8], _ target: [UInt8], capacity: Int? = nil,
        hash: JSONMergePatch.Hash = Self.hash
    ) -> (outcome: JSONMergePatch.Outcome, result: [UInt8]) {
        patch.withUnsafeBytes { patch in
            target.withUnsafeBytes { target in
                let countMax = JSONMergePatch.resultBytesMax(
                    patch: patch.bytes, target: target.bytes)
                // A canary stands behind the output.
                var output = [UInt8](repeating: 0xAA, count: (capacity ?? countMax) + 1)
                let outcome = output.withUnsafeMutableBytes {
                    JSONMergePatch.apply(
                        patch.bytes, to: target.bytes,
                        into: UnsafeMutableRawBufferPointer(rebasing: $0.dropLast()), hash: hash)
                }
                if output.last != 0xAA { Issue.record("wrote past the output") }
                guard case .merged(let count) = outcome else { return (outcome, []) }
                return (outcome, Array(output[..<count]))
            }
        }
    }

    private func merged(_ target: String, _ patch: String) -> String? {
        let (outcome, result) = apply(Array(patch.utf8), Array(target.utf8))
        guard case .merged = outcome else { return nil }
        return text(result)
    }

    private func text(_ bytes: [UInt8]) -> String { String(decoding: bytes, as: UTF8.self) }
}
