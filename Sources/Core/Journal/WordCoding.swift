import Safety

/// Dictionary coding of text before zstd: frequent words become one or two bytes.
///
/// zstd needs two to three bytes to refer to a repetition, and most words are hardly longer. With
/// this coding first, English text compresses to two thirds of the size that zstd alone reaches. It
/// takes no more time, because zstd gets a third of the bytes.
///
/// ```
/// u16 words, u8 length of each, their bytes: the commonest first; u32 coded bytes, then these:
/// 0x00...0x7F        the byte itself
/// 0x80...0xDF        word 0...95
/// 0xE0...0xFE, byte  word 96 on, 256 for each first byte
/// 0xFF, byte         a byte from 0x80 on
/// ```
///
/// A word is two letters of ASCII or more, with the space that follows. `WordDecoder` reads
/// this coding.
struct WordCoding: ~Copyable {
    /// Larger input is usually a single value and not text.
    static let bytesMax = 1 << 20
    static let shortWords = 96
    static let wordsMax = shortWords + 31 * 256
    static let wordBytesMax = 32
    /// Rarer words cost more in the list than they save.
    private static let countMin: UInt32 = 4
    private static let slotsMax = 1 << 14
    /// The size of the sample that decides whether the input is text.
    private static let sampleBytes = 32 << 10

    private struct Word {
        var offset: UInt32 = 0
        var count: UInt32 = 0
        var bytes: UInt16 = 0
        /// The word's index in the dictionary, plus one.
        var number: UInt16 = 0
    }

    private var slots = [Word](repeating: Word(), count: WordCoding.slotsMax)
    private var used: [Int] = []

    @inline(__always)
    private static func isLetter(_ byte: UInt8) -> Bool { (byte | 0x20) &- 97 < 26 }

    /// Returns the end of the word that begins at this letter.
    @inline(__always)
    private static func wordEnd(
        in text: RawSpan, from: Int, size: Int, hash: inout UInt64
    ) -> Int {
        var at = from
        let last = min(size, from + wordBytesMax - 1)
        while at < last {
            let byte = text[at]
            guard isLetter(byte) else { break }
            hash = (hash ^ UInt64(byte)) &* 0x9E37_79B9_7F4A_7C15
            at += 1
        }
        if at < last, text[at] == 0x20 {
            hash = (hash ^ 0x20) &* 0x9E37_79B9_7F4A_7C15
            at += 1
        }
        return at
    }

    /// The word's slot in the hash table, or a free slot; -1 after too many collisions.
    @inline(__always)
    private func findSlot(in text: RawSpan, from: Int, count: Int, hash: UInt64) -> Int {
        var slot = Int(hash >> 40) & (WordCoding.slotsMax - 1)
        for _ in 0..<32 {
            let word = slots[slot]
            if word.count == 0 { return slot }
            if Int(word.bytes) == count,
                text.slice(at: Int(word.offset), count: count).equals(
                    text.slice(at: from, count: count))
            {
                return slot
            }
            slot = (slot + 1) & (WordCoding.slotsMax - 1)
        }
        return -1
    }

    mutating func encode(_ input: borrowing Scratch, range: Range<Int>, into output: inout Scratch)
        -> Int?
    {
        encode(input.bytes(range.upperBound).extracting(range), into: &output)
    }

    /// Codes `text` into `output`; nil when that saves less than an eighth of it.
    mutating func encode(_ text: RawSpan, into output: inout Scratch) -> Int? {
        let size = text.count
        for slot in used { slots[slot] = Word() }
        used.removeAll(keepingCapacity: true)
        var at = 0
        var sampleEnd = WordCoding.sampleBytes
        while at < size {
            if at >= sampleEnd {
                guard sampleSavesEnough(for: at) else { return nil }
                sampleEnd = size
            }
            guard WordCoding.isLetter(text[at]) else {
                at += 1
                continue
            }
            var hash: UInt64 = 0
            let end = WordCoding.wordEnd(in: text, from: at, size: size, hash: &hash)
            if end - at >= 2, used.count < WordCoding.slotsMax / 2 {
                let slot = findSlot(in: text, from: at, count: end - at, hash: hash)
                if slot >= 0 {
                    if slots[slot].count == 0 {
                        slots[slot].offset = UInt32(at)
                        slots[slot].bytes = UInt16(end - at)
                        used.append(slot)
                    }
                    slots[slot].count += 1
                }
            }
            at = end
        }
        return writeCoded(text, into: &output)
    }

    /// Whether the sample promises at least half of the required saving.
    private func sampleSavesEnough(for bytes: Int) -> Bool {
        var saved = 0
        for slot in used {
            let word = slots[slot]
            guard word.count >= WordCoding.countMin else { continue }
            saved += Int(word.count) * (Int(word.bytes) - 2)
        }
        return saved >= bytes / 16
    }

    private mutating func writeCoded(_ text: RawSpan, into output: inout Scratch) -> Int? {
        let size = text.count
        var listed = used.filter { slots[$0].count >= WordCoding.countMin }
        // The order must not depend on chance: the same rows make the same block.
        listed.sort {
            let one = slots[$0]
            let other = slots[$1]
            return one.count != other.count ? one.count > other.count : one.offset < other.offset
        }
        if listed.count > WordCoding.wordsMax {
            listed.removeLast(listed.count - WordCoding.wordsMax)
        }
        // In the worst case, each input byte takes two coded bytes.
        output.ensureCapacity(2 + listed.count * (1 + WordCoding.wordBytesMax) + 4 + size * 2)
        output.put(UInt16(listed.count), at: 0)
        var to = 2 + listed.count
        for (number, slot) in listed.enumerated() {
            slots[slot].number = UInt16(number + 1)
            let count = Int(slots[slot].bytes)
            output.put(UInt8(count), at: 2 + number)
            output.put(text.slice(at: Int(slots[slot].offset), count: count), at: to)
            to += count
        }
        let countAt = to
        to += 4
        var at = 0
        while at < size {
            let byte = text[at]
            if WordCoding.isLetter(byte) {
                var hash: UInt64 = 0
                let end = WordCoding.wordEnd(in: text, from: at, size: size, hash: &hash)
                let slot =
                    end - at >= 2 ? findSlot(in: text, from: at, count: end - at, hash: hash) : -1
                let number = slot < 0 ? 0 : Int(slots[slot].number)
                if number == 0 {
                    output.put(text.slice(at: at, count: end - at), at: to)
                    to += end - at
                } else if number <= WordCoding.shortWords {
                    output.put(UInt8(0x80 + number - 1), at: to)
                    to += 1
                } else {
                    let rest = number - 1 - WordCoding.shortWords
                    output.put(UInt8(0xE0 + rest / 256), at: to)
                    output.put(UInt8(rest % 256), at: to + 1)
                    to += 2
                }
                at = end
            } else {
                if byte >= 0x80 {
                    output.put(UInt8(0xFF), at: to)
                    to += 1
                }
                output.put(byte, at: to)
                to += 1
                at += 1
            }
        }
        output.put(UInt32(to - countAt - 4), at: countAt)
        return to < size - size / 8 ? to : nil
    }
}
