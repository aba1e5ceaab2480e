import Testing
import Wire

@Suite struct `A command that is skipped` {
    @Test func `ends at the same byte however it is split, whatever its words contain`() {
        let command = Array("*3\r\n$3\r\nSET\r\n$0\r\n\r\n$14\r\n*1\r\n$4\r\nPING\r\n\r\n".utf8)
        let bytes = command + Array("*1\r\n".utf8)
        for cut in command.indices {
            var skipper = RESPSkipper()
            let steps = [bytes[..<cut], bytes[cut...]].map {
                $0.withUnsafeBytes { skipper.skip($0) }
            }
            #expect(steps == [.needMore, .end(command.count - cut)])
        }
    }

    @Test(arguments: [
        "GET k\r\n", "*1\r\n:1\r\n", "*1\r\n$-1\r\n", "*1\rx", "*99999999999999999999",
    ])
    func `must be an array of bulk strings`(_ text: String) {
        var skipper = RESPSkipper()
        let step = Array(text.utf8).withUnsafeBytes { skipper.skip($0) }
        #expect(step == .malformed)
    }
}
