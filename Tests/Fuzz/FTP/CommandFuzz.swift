@testable import Wire

/// FTP's commands: a verdict does not depend on what follows the line, a time is written as it was read,
/// and nothing that a client sends breaks a line of a reply.
@_cdecl("LLVMFuzzerTestOneInput")
func fuzzTarget(_ start: UnsafePointer<UInt8>, _ count: Int) -> CInt {
    var rest = UnsafeRawBufferPointer(start: start, count: count)
    while true {
        let parsed = FTPCommand.parse(rest.bytes)
        let used: Int
        switch parsed {
        case .needMore, .violation: return 0
        case .refused(_, let byteCount): used = byteCount
        case .command(let command, let byteCount):
            used = byteCount
            if command.verb != .pass { check(command) }
        }
        demand(FTPCommand.parse(rest.bytes.extracting(0..<used)) == parsed, "another verdict alone")
        demand(
            FTPCommand.parse(rest.bytes.extracting(0..<used - 1)) == .needMore, "an early verdict")
        rest = UnsafeRawBufferPointer(rebasing: rest[used...])
    }
}

func check(_ command: FTPCommand) {
    _ = (command.keyword, command.number, command.hostAndPort, command.listedPath)
    if let (timeMs, name) = command.timeAndPath {
        demand(
            command.argument.starts(with: FTPTime.format(timeMs)), "another time when written again"
        )
        let entry = FTPListing.long.formatEntry(name: name, size: 0, timeMs: timeMs, nowMs: 0)
        demand(
            FTPListing.sanitizedLine(entry).count { $0 < 0x20 } == 2, "an entry of several lines")
    }
    demand(
        FTPReply.folder(command.argument, message: "").bytes.count { $0 < 0x20 } == 2,
        "a reply of several lines")
}

func demand(_ holds: Bool, _ what: String) {
    if !holds { fatalError(what) }
}
