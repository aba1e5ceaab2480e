import Safety

/// Skips a value in a long text, at the same cost for each byte whatever the text holds.
///
/// `JSONCursor` branches on each token. That is fastest for real documents, but in a random mix of
/// tiny tokens the processor mispredicts most branches, and a byte costs six times as much. Here a
/// byte costs one lookup in the table of `JSONGrammar`, and no branch depends on it until the value
/// ends. Tests and the fuzzer check that both accept the same texts.
enum JSONAutomaton {
    /// The cursor reads shorter texts itself. The worst of them takes it 2 ms.
    static var textBytesMin: Int { 256 * 1024 }

    /// `offset` is the end of the value, or the first byte that no valid text could have there.
    typealias Stop = (offset: Int, fault: JSONFault?)

    private static let grammar = JSONGrammar()

    /// Skips one value and the white space before it.
    static func skipValue(in bytes: RawSpan, from start: Int, depthMax: Int) -> Stop {
        runUntilStop(bytes, from: start, in: JSONGrammar.beforeValue, depthMax: depthMax)
    }

    /// Skips the rest of a string. `start` must be the beginning of a character or an escape.
    static func skipRestOfString(in bytes: RawSpan, from start: Int) -> Stop {
        runUntilStop(bytes, from: start, in: JSONGrammar.inValueString, depthMax: 0)
    }

    private static func runUntilStop(
        _ bytes: RawSpan, from start: Int, in first: JSONGrammar.State, depthMax: Int
    ) -> Stop {
        let table = grammar.moves
        // With a constant size, the compiler drops the bounds check of each row.
        let moves = table.span.extracting(0..<256 * JSONGrammar.statesMax)
        // A depth of one byte needs no bounds check as an index.
        var containers = InlineArray<256, UInt8>(repeating: JSONGrammar.Container.none.rawValue)
        let deepest = UInt8(depthMax)
        var depth: UInt8 = 0
        var state = first
        var at = start
        scanning: while at < bytes.count {
            let block = bytes.extracting(droppingFirst: at).extracting(first: 16)
            let isText = state == JSONGrammar.inValueString || state == JSONGrammar.inNameString
            if block.count == 16, block.simd16(at: 0).stringStops.isUnmarked, isText {
                at += 16
                continue
            }
            for index in 0..<block.count {
                let rowStart = Int(block[index]) * JSONGrammar.statesMax
                let move = moves.extracting(rowStart..<rowStart + JSONGrammar.statesMax)[state]
                guard move.forbiddenIn & containers[Int(depth)] == 0 else {
                    at += index
                    break scanning
                }
                // A byte that opens nothing writes here too, which saves a branch.
                containers[Int(depth &+ 1)] = move.opens
                depth &+= UInt8(truncatingIfNeeded: move.depthChange)
                guard depth <= deepest else { return (at + index, .tooDeep) }
                state = Int(move.next)
            }
            at += block.count
        }
        let byte = at < bytes.count ? bytes[at] : nil
        let container = JSONGrammar.Container(rawValue: containers[Int(depth)])
        return (at, grammar.fault(at: byte, in: state, inside: container))
    }
}
