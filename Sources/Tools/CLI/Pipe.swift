import Glibc
import Wire

/// `--pipe`: sends raw RESP commands from standard input, as fast as the server takes them.
///
/// Replies are read while commands are still being sent: else both sides would wait for each other
/// once their buffers are full.
struct Pipe {
    private let link: Link
    private var parser = RESPReplyParser()
    private(set) var replies = 0
    private(set) var errors = 0
    private let printError: (String) -> Void

    private static let pieceBytes = 1 << 16
    /// The most errors that are printed. Later ones are only counted.
    private static let errorsShown = 10

    init(_ link: Link, printError: @escaping (String) -> Void) {
        self.link = link
        self.printError = printError
    }

    /// False if a command or the connection failed.
    mutating func run() -> Bool {
        var unsent: ArraySlice<UInt8> = []
        var hasEnded = false
        // The reply with this marker comes last, so all other replies have arrived by then.
        let mark = Array("needletail-cli \(getpid())".utf8)
        while true {
            if unsent.isEmpty, !hasEnded {
                var piece = [UInt8](repeating: 0, count: Self.pieceBytes)
                let count = unsafe read(0, &piece, piece.count)
                if count < 0, errno == EINTR { continue }
                hasEnded = count <= 0
                unsent =
                    hasEnded
                    ? Session.encodeCommand([Array("ECHO".utf8), mark])[...] : piece[..<count]
            }
            guard let sent = link.sendWithoutBlocking(unsent) else {
                return reportAbort("the connection is lost")
            }
            unsent = unsent.dropFirst(sent)
            switch link.receive(withinMs: unsent.isEmpty && hasEnded ? -1 : 0) {
            case .bytes(let bytes): parser.feed(bytes)
            case .nothing: if sent == 0 { link.waitToSend() }
            case .closed(let reason): return reportAbort(reason)
            case .interrupted: return reportAbort("interrupted")
            }
            while case .reply(let value) = parser.nextReply() {
                if case .bulk(let text) = value, text == mark, hasEnded {
                    printError("\(replies) replies, \(errors) errors")
                    return errors == 0
                }
                replies += 1
                guard case .error(let text) = value else { continue }
                errors += 1
                if errors <= Self.errorsShown { printError(String(decoding: text, as: UTF8.self)) }
            }
        }
    }

    private func reportAbort(_ reason: String) -> Bool {
        printError("\(reason), after \(replies) replies, \(errors) of them errors")
        return false
    }
}
