import Foundation

#if canImport(FoundationNetworking)
import FoundationNetworking
#endif

/// One message of Server-Sent Events.
struct Message {
    var name: String?
    var id: String?
    var data = Data()
    var isHeartbeat = false

    var head: EventHead? { try? JSONDecoder().decode(EventHead.self, from: data) }
}

/// One HTTP response of Server-Sent Events. It is closed when nobody refers to it.
final class Connection {
    /// The client has closed the connection, because its reader was too slow.
    struct Overrun: Error {}
    /// The node has ended the response.
    struct End: Error {}

    /// A reader that is this many pieces behind loses the connection, and resumes when it has caught up.
    private static let piecesMax = 1024

    private let session: URLSession
    private var pieces: AsyncThrowingStream<Data, any Error>.Iterator
    private var unread: [UInt8] = []
    private var lineStart = 0
    private var searched = 0
    private let openedAt = Date()
    /// The node's last `retry:`.
    private(set) var retryMs: Int?

    var age: TimeInterval { Date().timeIntervalSince(openedAt) }

    init(_ request: URLRequest) {
        let (stream, continuation) = AsyncThrowingStream<Data, any Error>.makeStream(
            bufferingPolicy: .bufferingOldest(Self.piecesMax))
        pieces = stream.makeAsyncIterator()
        session = URLSession(
            configuration: .ephemeral, delegate: Receiver(continuation), delegateQueue: nil)
        session.dataTask(with: request).resume()
    }

    deinit { session.invalidateAndCancel() }

    /// Throws when the response ends.
    func next() async throws -> Message {
        var message = Message()
        while true {
            let line = try await nextLine()
            guard let colon = line.firstIndex(of: UInt8(ascii: ":")) else { return message }
            let text = line[colon...].dropFirst(2)
            switch String(decoding: line[..<colon], as: UTF8.self) {
            case "": message.isHeartbeat = true
            case "event": message.name = String(decoding: text, as: UTF8.self)
            case "id": message.id = String(decoding: text, as: UTF8.self)
            case "data": message.data.append(contentsOf: text)
            case "retry": retryMs = Int(String(decoding: text, as: UTF8.self))
            default: break
            }
        }
    }

    private func nextLine() async throws -> ArraySlice<UInt8> {
        while true {
            if let end = unread[searched...].firstIndex(of: UInt8(ascii: "\n")) {
                defer { (lineStart, searched) = (end + 1, end + 1) }
                return unread[lineStart..<end]
            }
            unread.removeFirst(lineStart)
            (lineStart, searched) = (0, unread.count)
            guard let piece = try await pieces.next() else { throw End() }
            unread += piece
        }
    }
}

/// Linux has no `URLSession.bytes`, so a delegate receives the body. The session calls it from one queue.
private final class Receiver: NSObject, URLSessionDataDelegate, @unchecked Sendable {
    private let pieces: AsyncThrowingStream<Data, any Error>.Continuation
    private var refusalBody = Data()

    init(_ pieces: AsyncThrowingStream<Data, any Error>.Continuation) { self.pieces = pieces }

    private func status(of task: URLSessionTask) -> Int {
        (task.response as? HTTPURLResponse)?.statusCode ?? 200
    }

    func urlSession(_ session: URLSession, dataTask: URLSessionDataTask, didReceive data: Data) {
        if status(of: dataTask) != 200 {
            if refusalBody.count < 65_536 { refusalBody += data }
        } else if case .dropped = pieces.yield(data) {
            pieces.finish(throwing: Connection.Overrun())
            dataTask.cancel()
        }
    }

    func urlSession(
        _ session: URLSession, task: URLSessionTask, didCompleteWithError error: (any Error)?
    ) {
        let status = status(of: task)
        pieces.finish(throwing: status == 200 ? error : Refusal(status: status, body: refusalBody))
    }
}
