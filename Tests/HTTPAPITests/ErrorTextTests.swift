import TestBytes
import Testing

@testable import HTTPAPI

@Suite("Errors as JSON") struct ErrorTextTests {
    private func body(_ message: ErrorText) -> String {
        let written = written(message.bodyByteCount) { message.write(into: &$0) }
        #expect(bytes(written) == message.body)
        return written
    }

    private func naming(_ name: [UInt8]) -> String {
        withExact(name) { body("There is no \(ClientText($0.bytes)) here") }
    }

    @Test func `a message with quotes in it is still JSON`() {
        #expect(body("The key is missing") == #"{"error":"The key is missing"}"#)
        #expect(body("No member \"value\"") == #"{"error":"No member \"value\""}"#)
        #expect(
            written { ErrorText.write("No member \"value\"", into: &$0) }
                == #"{"error":"No member \"value\""}"#)
    }

    @Test func `a message that begins as a literal can go on`() {
        var message: ErrorText = "This path takes only "
        message.appendLiteral("GET")
        #expect(body(message) == #"{"error":"This path takes only GET"}"#)
    }

    @Test func `what the client called something is quoted, whatever it is`() {
        #expect(naming(bytes("ttl")) == #"{"error":"There is no 'ttl' here"}"#)
        #expect(naming([]) == #"{"error":"There is no '' here"}"#)
        #expect(naming(bytes("a\"\\\n")) == #"{"error":"There is no 'a\"\\\n' here"}"#)
        #expect(naming([0xFF]) == "{\"error\":\"There is no '\u{FFFD}' here\"}")
    }

    @Test func `a long name is cut between two characters`() {
        let long = String(repeating: "ä", count: 40)
        #expect(naming(bytes(long)) == "{\"error\":\"There is no '\(long.prefix(32))…' here\"}")
        let odd = "x" + long
        #expect(naming(bytes(odd)) == "{\"error\":\"There is no '\(odd.prefix(32))…' here\"}")
    }

    @Test func `parts and numbers stand where they were put`() {
        let reason: StaticString = "a comma is missing"
        #expect(
            body("Not JSON at byte \(17): \(reason)")
                == #"{"error":"Not JSON at byte 17: a comma is missing"}"#)
        let inner: ErrorText = "at byte \(-1)"
        #expect(body("Not JSON \(inner)") == #"{"error":"Not JSON at byte -1"}"#)
    }

    @Test func `another node's error is written again as it came`() {
        let sent: ErrorText = "Send a \"version\", not ä or \\"
        #expect(ErrorText(foreignBody: sent.body)?.body == sent.body)
        #expect(ErrorText(foreignBody: Array("{\"value\":1}".utf8))?.body == nil)
        #expect(ErrorText(foreignBody: [])?.body == nil)
    }
}
