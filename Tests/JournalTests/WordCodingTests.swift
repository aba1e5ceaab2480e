import Safety
import Testing

@testable import Journal

@Suite("Words in few bytes") struct WordCodingTests {
    private func coded(_ text: [UInt8]) -> [UInt8]? {
        var coding = WordCoding()
        var buffer = Scratch(16)
        guard let count = coding.encode(text.bytes, into: &buffer) else { return nil }
        return [UInt8](buffer.bytes(count))
    }

    private func decoded(_ coded: [UInt8], size: Int) -> [UInt8]? {
        var decoder = WordDecoder()
        return decoded(coded, size: size, by: &decoder)
    }

    private func decoded(_ coded: [UInt8], size: Int, by decoder: inout WordDecoder) -> [UInt8]? {
        var buffer = Scratch(16)
        guard decoder.decode(coded.bytes, into: &buffer, size: size) else { return nil }
        return [UInt8](buffer.bytes(size))
    }

    private func block(words: [String], codes: [UInt8]) -> [UInt8] {
        var builder = ByteBuilder()
        builder.put(UInt16(words.count))
        for word in words { builder.put(UInt8(word.utf8.count)) }
        for byte in words.joined().utf8 { builder.put(byte) }
        builder.put(UInt32(codes.count))
        return builder.bytes + codes
    }

    private func code(ofWord word: Int) -> [UInt8] {
        word < 96
            ? [UInt8(0x80 + word)] : [UInt8(0xE0 + (word - 96) / 256), UInt8((word - 96) % 256)]
    }

    /// Words of every length that the format allows.
    private func words(_ count: Int) -> [String] {
        (0..<count).map { String(String(repeating: "\($0)ab", count: 11).prefix($0 % 32 + 1)) }
    }

    @Test func `every code stands for its text`() {
        let words = words(WordCoding.wordsMax)
        let codes = words.indices.flatMap(code) + (0...255).flatMap { [0xFF, $0] } + (0..<128)
        let text = Array(words.joined().utf8) + (0...255) + (0..<128)
        #expect(decoded(block(words: words, codes: codes), size: text.count) == text)
    }

    @Test(arguments: [0, 5, 96, 97, 352, 400])
    func `a code without a word is refused, even if the previous block had one`(_ count: Int) {
        var decoder = WordDecoder()
        for before in 0..<5 {
            let text = [UInt8](repeating: 0x61, count: before)
            let codes = text + code(ofWord: count)
            let size = before + count % 32 + 1
            #expect(
                decoded(block(words: words(500), codes: codes), size: size, by: &decoder) != nil)
            let damaged = block(words: words(count), codes: codes)
            #expect(decoded(damaged, size: size, by: &decoder) == nil)
            #expect(decoded(damaged, size: before, by: &decoder) == nil)
        }
    }

    @Test(arguments: [0xE0, 0xFF] as [UInt8])
    func `half of a code at the end is refused`(_ first: UInt8) {
        for size in 0..<5 {
            let codes = [UInt8](repeating: 0x61, count: size) + [first]
            #expect(decoded(block(words: words(100), codes: codes), size: size) == nil)
        }
    }

    @Test(arguments: [1, 3, 4, 7, 1_000])
    func `a text of another size is refused`(_ count: Int) {
        let coded = block(words: words(32), codes: [UInt8](repeating: 0x80 + 31, count: count))
        #expect(decoded(coded, size: count * 32) != nil)
        for size in [0, count * 32 - 1, count * 32 + 1] {
            #expect(decoded(coded, size: size) == nil)
        }
    }

    @Test(arguments: [200, 40_000, 200_000])
    func `a text takes less than half, and comes back`(_ size: Int) throws {
        let words = ["river ", "stone ", "a ", "evening ", "of ", "Light, ", "grün ", "42 "]
        var text: [UInt8] = []
        var seed = 7
        while text.count < size {
            seed = (seed &* 1_103_515_245 &+ 12_345) & 0x7FFF_FFFF
            text += Array(words[seed >> 16 & 7].utf8)
        }
        let packed = try #require(coded(text))
        #expect(packed.count < text.count / 2 || size < 1_000)
        #expect(decoded(packed, size: text.count) == text)
    }

    @Test(arguments: [1_000, 40_000, 500_000])
    func `letters by chance are left as they are`(_ size: Int) {
        var seed: UInt64 = 1
        let letters = (0..<size).map { _ -> UInt8 in
            seed = seed &* 6_364_136_223_846_793_005 &+ 1_442_695_040_888_963_407
            return UInt8(97 + seed >> 33 % 26)
        }
        #expect(coded(letters) == nil)
    }
}
