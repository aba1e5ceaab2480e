import Testing

@testable import Wire

@Suite("JSON in long texts") struct JSONAutomatonTests {
    @Test func `the automaton agrees with the cursor on all examples and their beginnings`() {
        let texts = (JSONExamples.valid + JSONExamples.invalid).map { Array($0.utf8) }
        let strings = JSONExamples.notUTF8.map { [0x22] + $0 + [0x22] }
        for text in texts + strings + JSONExamples.notUTF8 {
            for count in 0...text.count { compare(Array(text[..<count])) }
        }
    }

    @Test func `the automaton agrees with the cursor on any byte in any place`() {
        let text = Array(
            #"[{"a":[],"é€😀\u00e4":{},"\ud83d\ude00":"\n"},"\uD7FF",-0.5e+1,10,0E1,true,false,null,"b"]"#
                .utf8)
        for offset in text.indices {
            for byte in UInt8.min...UInt8.max {
                var changed = text
                changed[offset] = byte
                compare(changed)
            }
        }
    }

    @Test func `the automaton agrees with the cursor on random and damaged documents`() {
        var random = JSONRandom(seed: 9)
        for _ in 0..<10_000 {
            let text = Array(random.document(depth: 3).utf8)
            compare(text)
            compare(random.damaged(text))
        }
    }

    @Test func `a long text has the same members and errors as a short one`() {
        let blanks = String(repeating: " ", count: JSONAutomaton.textBytesMin)
        let texts = [
            #"{"é":1,"\n":[2],"plain text of more than sixteen bytes é\t":"x","d":-0}"#,
            #"{"a":01}"#, #"{"a":1x}"#, #"{"\x":1}"#, "{\"a\":\(JSONExamples.depth129)}",
        ]
        for text in texts { #expect(steps(text + blanks) == steps(text), "\(text)") }
    }

    private func steps(_ text: String) -> [JSONMembers.Step] {
        let bytes = Array(text.utf8)
        var members = JSONMembers(bytes.bytes)
        var steps = [members.next()]
        while case .member = steps.last { steps.append(members.next()) }
        return steps
    }

    private func compare(_ text: [UInt8]) {
        var cursor = JSONCursor(text.bytes)
        let isValid = cursor.skipValue(depthMax: JSONValidator.depthMax)
        let (offset, fault) = (cursor.at, isValid ? nil : cursor.fault)
        let stop = JSONAutomaton.skipValue(
            in: text.bytes, from: 0, depthMax: JSONValidator.depthMax)
        // The cursor names the start of a bad character, and the automaton the byte that spoils it.
        let isInCharacter = [fault, stop.fault].contains { $0 == .badUTF8 || $0 == .loneSurrogate }
        let agrees =
            isInCharacter
            ? fault != nil && stop.fault != nil && abs(stop.offset - offset) < 12
            : stop == (offset, fault)
        if !agrees { Issue.record("\(stop) and \((offset, fault)) for \(text)") }
    }
}
