import Testing
import Wire

@Suite("Writing JSON") struct JSONTextTests {
    @Test func `fields keep their order, and values nest`() {
        let text = JSONText([
            "b": -1, "a": UInt64.max, "list": [[1, 2], []] as [[Int]],
            "object": JSONText(["on": true]), "raw": JSONText(unchecked: "0.50"),
        ])
        let expected =
            #"{"b":-1,"a":18446744073709551615,"list":[[1,2],[]],"object":{"on":true},"raw":0.50}"#
        #expect(text.description == expected)
    }

    @Test func `a nil field is left out, unless it is asked for as null`() {
        let missing: String? = nil
        let text = JSONText(["a": missing, "b": JSONText(value: missing), "c": missing])
        #expect(text.description == #"{"b":null}"#)
        #expect(JSONText(["a": missing]) == .emptyObject)
    }

    @Test func `strings are escaped, and bytes that are not UTF-8 are replaced`() {
        #expect(JSONText(value: "\"\\\n\t\u{1}/é").description == #""\"\\\n\t\u0001/é""#)
        #expect(JSONText(string: [0x61, 0xFF]).bytes == Array("\"a\u{FFFD}\"".utf8))
    }

    @Test func `an object takes the fields of another, and either may be empty`() {
        let one = JSONText(["a": 1])
        #expect(one.addingFields(of: JSONText(["b": 2])).description == #"{"a":1,"b":2}"#)
        #expect(one.addingFields(of: nil) == one)
        #expect(one.addingFields(of: .emptyObject) == one)
        #expect(JSONText.emptyObject.addingFields(of: one) == one)
    }

    @Test(arguments: [
        #"{"a":1, "\u0062":"two"}"#, #"{"a":1,"b":2,"a":3}"#, #"{"a":1,"b":"#, "[1]",
        JSONText(fields: (1...20).map { (Array("f\($0)".utf8), .null) }).description,
    ])
    func `an index changes no answer`(json: String) {
        let text = JSONText(unchecked: json)
        #expect(text.indexed == text)
        for name in ["a", "b", "f20", "missing"] { #expect(text.indexed[name] == text[name]) }
    }
}
