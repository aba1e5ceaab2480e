import Live
import Safety
import Testing
import Wire

/// One stream's output, and a socket that takes it.
private struct Output: ~Copyable {
    let frames = Immortal(FramePool())
    var pieces: Pieces
    var queue = OutputQueue()

    init(piecesMax: Int = 16) { pieces = Pieces(countMax: piecesMax) }

    mutating func add(_ text: String, joinsNext: Bool = false) {
        let bytes = Array(text.utf8)
        let frame = Frame.make(in: frames, capacity: bytes.count) { $0.write(bytes.bytes) }
        pieces.append(Piece(frame, 0..<bytes.count, joinsNext: joinsNext), to: &queue)
    }

    /// Sends until the queue is empty, and returns the length of each send.
    mutating func drain(mayCopy: Bool = true) -> [Int] {
        var sends: [Int] = []
        while !queue.isEmpty {
            pieces.coalesce(queue, after: nil, in: frames) { _ in mayCopy }
            sends.append(pieces.firstCount(of: queue))
            pieces.didSend(UInt32(sends.last!), of: &queue)
        }
        return sends
    }
}

@Suite("A stream's unsent output") struct PiecesTests {
    @Test(arguments: [(true, [5, 5000, 1]), (false, [2, 3, 5000, 1])])
    func `small pieces leave in one send, if memory allows a copy`(mayCopy: Bool, sends: [Int]) {
        var output = Output()
        for text in ["ab", "cde", String(repeating: "x", count: 5000), "f"] { output.add(text) }
        let held = output.queue.heldBytes
        let sent = output.drain(mayCopy: mayCopy)
        let left = output.queue.heldBytes
        #expect(held == 5006 && sent == sends && left == 0)
    }

    @Test func `nothing comes between the parts of a message`() {
        var output = Output()
        output.add("head", joinsNext: true)
        output.add("body")
        var isMidMessage: [Bool] = []
        for count: UInt32 in [4, 1, 3] {
            output.pieces.didSend(count, of: &output.queue)
            isMidMessage.append(output.queue.isMidMessage)
        }
        #expect(isMidMessage == [true, true, false])
    }

    @Test func `a round's events become one piece that other streams can share`() throws {
        var output = Output()
        output.add("earlier")
        let before = output.pieces.last(of: output.queue)
        for text in ["one", "two"] { output.add(text) }
        let apart = output.pieces.onlyPiece(of: output.queue, after: before)
        #expect(apart == nil)
        output.pieces.coalesce(output.queue, after: before, in: output.frames) { _ in true }
        let joined = output.pieces.onlyPiece(of: output.queue, after: before)
        let frame = try #require(joined).frame
        let text = [UInt8](frame.bytes)
        #expect(text == Array("onetwo".utf8))
    }

    @Test func `a stream that has lost a piece stays marked, even when there is room again`() {
        var output = Output(piecesMax: 1)
        output.add("fits")
        output.add("lost")
        let sent = output.drain()
        output.add("later")
        let queue = output.queue
        #expect(sent == [4] && queue.hasOverflowed)
    }
}
