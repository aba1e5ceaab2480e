import Testing

@testable import Machine

@Suite("Logger") struct LoggerTests {
    @Test func `a line has its time in UTC with milliseconds`() {
        #expect(Logger.formatTime(epochMs: 784_111_777_007) == "1994-11-06T08:49:37.007Z")
    }
}
