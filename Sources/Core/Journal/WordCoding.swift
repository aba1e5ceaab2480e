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
/// A word is two letters of ASCII or more, with the space that follows.
struct WordCoding: ~Copyable {
    /// Larger input is usually a single value and not text.
    static let bytesMax = 1 << 20
    static let shortWords = 96
    static let wordsMax = shortWords + 31 * 256
    fileprivate static let wordBytesMax = 32
    /// Rarer words cost more in the list than they save.
    private static let countMin: UInt32 = 4
    private static let placesMax = 1 << 14
    /// The size of the sample that decides whether the input is text.
    private static let sampleBytes = 32 << 10

    private struct Word {
        var offset: UInt32 = 0
        var count: UInt32 = 0
        var bytes: UInt16 = 0
        /// The word's index in the dictionary, plus one.
        var number: UInt16 = 0
    }

    private var places = [Word](repeating: Word(), count: WordCoding.placesMax)
    private var used: [Int] = []

    @inline(__always)
    private static func isLetter(_ byte: UInt8) -> Bool { (byte | 0x20) &- 97 < 26 }

    /// Returns the end of the word that begins at this letter.
    @inline(__always)
    private static func end(
        _ text: RawSpan, _ from: Int, _ size: Int, _ hash: inout UInt64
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
    private func place(_ text: RawSpan, _ from: Int, _ count: Int, _ hash: UInt64) -> Int {
        var place = Int(hash >> 40) & (WordCoding.placesMax - 1)
        for _ in 0..<32 {
            let word = places[place]
            if word.count == 0 { return place }
            if Int(word.bytes) == count,
                text.part(Int(word.offset), count).equals(text.part(from, count))
            {
                return place
            }
            place = (place + 1) & (WordCoding.placesMax - 1)
        }
        return -1
    }

    mutating func code(_ input: borrowing Scratch, _ range: Range<Int>, into room: inout Scratch)
        -> Int?
    {
        code(input.bytes(range.upperBound).extracting(range), into: &room)
    }

    /// Codes `text` into `room`; nil when that saves less than an eighth of it.
    mutating func code(_ text: RawSpan, into room: inout Scratch) -> Int? {
        let size = text.count
        for place in used { places[place] = Word() }
        used.removeAll(keepingCapacity: true)
        var at = 0
        var sampleEnd = WordCoding.sampleBytes
        while at < size {
            if at >= sampleEnd {
                guard isWorthIt(for: at) else { return nil }
                sampleEnd = size
            }
            guard WordCoding.isLetter(text[at]) else {
                at += 1
                continue
            }
            var hash: UInt64 = 0
            let end = WordCoding.end(text, at, size, &hash)
            if end - at >= 2, used.count < WordCoding.placesMax / 2 {
                let place = place(text, at, end - at, hash)
                if place >= 0 {
                    if places[place].count == 0 {
                        places[place].offset = UInt32(at)
                        places[place].bytes = UInt16(end - at)
                        used.append(place)
                    }
                    places[place].count += 1
                }
            }
            at = end
        }
        return write(text, into: &room)
    }

    /// Whether the sample promises at least half of the required saving.
    private func isWorthIt(for bytes: Int) -> Bool {
        var saved = 0
        for place in used {
            let word = places[place]
            guard word.count >= WordCoding.countMin else { continue }
            saved += Int(word.count) * (Int(word.bytes) - 2)
        }
        return saved >= bytes / 16
    }

    private mutating func write(_ text: RawSpan, into room: inout Scratch) -> Int? {
        let size = text.count
        var listed = used.filter { places[$0].count >= WordCoding.countMin }
        // The order must not depend on chance: the same rows make the same block.
        listed.sort {
            let one = places[$0]
            let other = places[$1]
            return one.count != other.count ? one.count > other.count : one.offset < other.offset
        }
        if listed.count > WordCoding.wordsMax {
            listed.removeLast(listed.count - WordCoding.wordsMax)
        }
        // In the worst case, each input byte takes two coded bytes.
        room.need(2 + listed.count * (1 + WordCoding.wordBytesMax) + 4 + size * 2)
        room.put(UInt16(listed.count), at: 0)
        var to = 2 + listed.count
        for (number, place) in listed.enumerated() {
            places[place].number = UInt16(number + 1)
            let count = Int(places[place].bytes)
            room.put(UInt8(count), at: 2 + number)
            room.put(text.part(Int(places[place].offset), count), at: to)
            to += count
        }
        let countAt = to
        to += 4
        var at = 0
        while at < size {
            let byte = text[at]
            if WordCoding.isLetter(byte) {
                var hash: UInt64 = 0
                let end = WordCoding.end(text, at, size, &hash)
                let place = end - at >= 2 ? place(text, at, end - at, hash) : -1
                let number = place < 0 ? 0 : Int(places[place].number)
                if number == 0 {
                    room.put(text.part(at, end - at), at: to)
                    to += end - at
                } else if number <= WordCoding.shortWords {
                    room.put(UInt8(0x80 + number - 1), at: to)
                    to += 1
                } else {
                    let rest = number - 1 - WordCoding.shortWords
                    room.put(UInt8(0xE0 + rest / 256), at: to)
                    room.put(UInt8(rest % 256), at: to + 1)
                    to += 2
                }
                at = end
            } else {
                if byte >= 0x80 {
                    room.put(UInt8(0xFF), at: to)
                    to += 1
                }
                room.put(byte, at: to)
                to += 1
                at += 1
            }
        }
        room.put(UInt32(to - countAt - 4), at: countAt)
        return to < size - size / 8 ? to : nil
    }

    // MARK: Decoding

    /// Turns coded bytes back into exactly `size` bytes at `out`; false when they are invalid or
    /// decode to another size.
    static func decode(_ coded: RawSpan, into out: UnsafeMutableRawPointer, size: Int) -> Bool {
        guard coded.count >= 6 else { return false }
        let words = Int(coded.integer(at: 0, as: UInt16.self))
        guard words <= wordsMax, 2 + words + 4 <= coded.count else { return false }
        var textBytes = 0
        for number in 0..<words {
            let count = Int(coded[2 + number])
            guard count > 0, count <= wordBytesMax else { return false }
            textBytes += count
        }
        let textAt = 2 + words
        let codesAt = textAt + textBytes + 4
        guard codesAt <= coded.count,
            Int(coded.integer(at: codesAt - 4, as: UInt32.self)) == coded.count - codesAt
        else { return false }
        let room = unsafe Meanings.bytes + textBytes + wordBytesMax
        return unsafe withUnsafeTemporaryAllocation(byteCount: room, alignment: 16) { room in
            let meanings = unsafe Meanings(
                room.baseAddress.unsafelyUnwrapped, coded.part(2, words),
                coded.part(textAt, textBytes))
            var at = codesAt
            var to = 0
            return unsafe meanings.decodeMost(coded, &at, into: out, size, &to)
                && meanings.decodeRest(coded, at, into: out, size, to)
        }
    }
}

/// The decoding table. Literal bytes and words are looked up in the same way.
@unsafe
private struct Meanings {
    /// One-byte codes are indexed by their byte. Two-byte codes start at this index.
    private static let longFrom = 256
    private static let firstOfLong = 0xE0
    private static let count = longFrom + (256 - firstOfLong) * 256
    /// The offset of the text area: the 256 literal bytes, then the words.
    private static let textAt = count * 4
    static let bytes = textAt + 256

    /// For each code, the offset of its text, with the length in the lowest byte. Zero for an
    /// invalid code.
    private let places: UnsafeMutablePointer<UInt32>
    private let text: UnsafeRawPointer

    init(_ room: UnsafeMutableRawPointer, _ counts: RawSpan, _ wordTexts: RawSpan) {
        unsafe places = room.bindMemory(to: UInt32.self, capacity: Meanings.count)
        unsafe text = UnsafeRawPointer(room + Meanings.textAt)
        unsafe places.initialize(repeating: 0, count: Meanings.count)
        let escaped = unsafe Meanings.count - 256
        for byte in 0..<256 {
            unsafe room.put(UInt8(byte), at: Meanings.textAt + byte)
            let place = UInt32(byte << 8 | 1)
            if byte < 0x80 { unsafe places[byte] = place }
            unsafe places[escaped + byte] = place
        }
        unsafe room.put(wordTexts.unsafeBuffer, at: Meanings.bytes)
        var from = 256
        for word in 0..<counts.count {
            let code =
                unsafe word < WordCoding.shortWords
                ? 0x80 + word : Meanings.longFrom + word - WordCoding.shortWords
            let count = Int(counts[word])
            unsafe places[code] = UInt32(from << 8 | count)
            from += count
        }
    }

    /// The fast path, used while there is room to copy past a word's end. It copies a word without
    /// a loop or a call, and takes four codes from each eight-byte load: words are short, and there
    /// are millions. Returns false for an invalid code.
    func decodeMost(
        _ coded: RawSpan, _ at: inout Int, into out: UnsafeMutableRawPointer,
        _ size: Int, _ to: inout Int
    ) -> Bool {
        let codes = 4
        let atMax = coded.count - 8
        let toMax = size - codes * 32
        var place = at
        var made = to
        // Becomes negative once a code has length zero.
        var lengths = 0
        while place <= atMax, made <= toMax {
            var bits = coded.integer(at: place, as: UInt64.self)
            var taken = 0
            for _ in 0..<codes {
                let byte = Int(truncatingIfNeeded: bits & 0xFF)
                let next = Int(truncatingIfNeeded: bits >> 8 & 0xFF)
                // Branch-free, because short and long codes alternate unpredictably.
                let isLong = unsafe (byte &+ 256 &- Meanings.firstOfLong) &>> 8
                let more =
                    unsafe Meanings.longFrom &- Meanings.firstOfLong &* 256 &+ byte &* 255 &+ next
                let meaning = unsafe Int(places[byte &+ (more & (0 &- isLong))])
                let width = 8 &<< isLong
                bits &>>= UInt64(truncatingIfNeeded: width)
                taken &+= width
                let from = meaning &>> 8
                let count = meaning & 0xFF
                let word = unsafe text.loadUnaligned(fromByteOffset: from, as: SIMD32<UInt8>.self)
                unsafe out.storeBytes(of: word, toByteOffset: made, as: SIMD32<UInt8>.self)
                lengths |= count &- 1
                made &+= count
            }
            place &+= taken &>> 3
        }
        at = place
        to = made
        return lengths >= 0
    }

    func decodeRest(
        _ coded: RawSpan, _ start: Int, into out: UnsafeMutableRawPointer, _ size: Int, _ done: Int
    ) -> Bool {
        var at = start
        var to = done
        while at < coded.count {
            var code = Int(coded[at])
            at += 1
            if unsafe code >= Meanings.firstOfLong {
                guard at < coded.count else { return false }
                let next = Int(coded[at])
                code = unsafe Meanings.longFrom + (code - Meanings.firstOfLong) * 256 + next
                at += 1
            }
            let meaning = unsafe Int(places[code])
            let count = meaning & 0xFF
            guard count > 0, to + count <= size else { return false }
            unsafe out.put(UnsafeRawBufferPointer(start: text + meaning >> 8, count: count), at: to)
            to += count
        }
        return to == size
    }
}
