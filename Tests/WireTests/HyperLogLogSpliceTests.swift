import Safety
import Testing

@testable import Wire

@Suite("Adding to a stored HyperLogLog") struct HyperLogLogSpliceTests {
    private typealias Register = HyperLogLog.Register
    private typealias Outcome = Result<[UInt8]?, HyperLogLog.DecodingError>

    private struct Dice {
        var state: UInt64

        mutating func roll(_ bound: Int) -> Int {
            state = state &* 6_364_136_223_846_793_005 &+ 1_442_695_040_888_963_407
            return Int(state >> 33) % bound
        }

        mutating func registers(_ count: Int, in indices: Range<Int>, upTo value: Int) -> [Register]
        {
            (0..<count).map { _ in
                Register(
                    index: indices.lowerBound + roll(indices.count), value: UInt8(1 + roll(value)))
            }
        }
    }

    /// The new bytes; nil if nothing changes.
    private func spliced(_ registers: [Register], into bytes: [UInt8]) -> Outcome {
        do throws(HyperLogLog.DecodingError) {
            let splice = try HyperLogLog.splice(raising: registers, in: bytes.bytes)
            guard let splice else { return .success(nil) }
            var new = bytes
            new.replaceSubrange(splice.removed, with: splice.inserted)
            return .success(new)
        } catch {
            return .failure(error)
        }
    }

    /// The same, by decoding and encoding all registers.
    private func reencoded(_ registers: [Register], into bytes: [UInt8]) -> Outcome {
        do throws(HyperLogLog.DecodingError) {
            var all = try HyperLogLog(bytes.bytes)
            let raised = registers.filter { all.raise($0) }
            return .success(raised.isEmpty ? nil : all.encode())
        } catch {
            return .failure(error)
        }
    }

    private func registers(of bytes: [UInt8]) throws -> [UInt8] {
        try HyperLogLog(bytes.bytes).registers
    }

    /// Few values in a narrow range make runs that split and join.
    @Test(arguments: [(0..<16384, 6), (0..<16384, 51), (0..<150, 3), (16300..<16384, 3)])
    func `gives the bytes that encoding all registers gives`(indices: Range<Int>, valueMax: Int)
        throws
    {
        var dice = Dice(state: UInt64(indices.count + valueMax))
        var bytes = HyperLogLog.emptyBytes
        for step in 0..<900 {
            if step % 9 == 0 {
                var counted = try HyperLogLog(bytes.bytes)
                bytes = counted.encode(estimate: 12345)
            }
            let count = indices.count > 1000 && step % 4 == 0 ? dice.roll(30) : dice.roll(3)
            let registers = dice.registers(count, in: indices, upTo: valueMax)
            let outcome = spliced(registers, into: bytes)
            try #require(outcome == reencoded(registers, into: bytes), "step \(step)")
            bytes = try outcome.get() ?? bytes
        }
        #expect((bytes[4] == 0) == (indices.count > 1000))
    }

    @Test(arguments: [0, 1, 2, 3, 16382, 16383])
    func `changes two bytes of the dense form`(index: Int) throws {
        var empty = HyperLogLog()
        empty.makeDense()
        let bytes = empty.encode()
        let raised = [Register(index: index, value: 51)]
        #expect(spliced(raised, into: bytes) == reencoded(raised, into: bytes))
        let splice = try HyperLogLog.splice(raising: raised, in: bytes.bytes)
        #expect(splice?.removed.count == 2)
    }

    @Test func `writes the runs of Redis' format`() {
        let raised =
            (100..<105).map { Register(index: $0, value: 2) } + [Register(index: 107, value: 32)]
        let runs: [UInt8] = [0x40, 99, 0x87, 0x84, 0x01, 0xFC, 0x7F, 0x93]
        #expect(Array(HyperLogLog.encode(raising: raised)[16...]) == runs)
    }

    @Test func `refuses the damaged values that decoding refuses`() throws {
        var dice = Dice(state: 5)
        let good = HyperLogLog.encode(raising: dice.registers(400, in: 0..<16384, upTo: 8))
        for _ in 0..<300 {
            var bytes = good
            switch dice.roll(4) {
            case 0: bytes.removeLast(1 + dice.roll(bytes.count))
            case 1: bytes.append(UInt8(dice.roll(256)))
            case 2: bytes[dice.roll(bytes.count)] = UInt8(dice.roll(256))
            default: bytes.swapAt(16 + dice.roll(200), 16 + dice.roll(200))
            }
            let raised = dice.registers(dice.roll(3), in: 0..<16384, upTo: 8)
            let (one, other) = (spliced(raised, into: bytes), reencoded(raised, into: bytes))
            // A value that is still valid may have other runs than the encoder would choose.
            if case .success(let one?) = one, case .success(let other?) = other {
                #expect(try one == other || registers(of: one) == registers(of: other))
            } else {
                #expect(one == other)
            }
        }
    }

    @Test func `a merge keeps the higher value of each register`() throws {
        var dice = Dice(state: 7)
        var all = HyperLogLog()
        var model = [UInt8](repeating: 0, count: 16384)
        for (count, valueMax) in [(500, 32), (20000, 63), (20000, 63), (900, 32)] {
            let raised = dice.registers(count, in: 0..<16384, upTo: valueMax)
            for one in raised { model[one.index] = max(model[one.index], one.value) }
            let bytes = HyperLogLog.encode(raising: raised)
            try all.merge(bytes.bytes)
            #expect(all.registers == model)
        }
    }
}
