import Safety

/// Turns the codes of `WordCoding` back into text.
///
/// Short and long codes alternate unpredictably, so a branch between them would be slow. Instead,
/// every coded byte has an entry in one table. The first byte of a long code has no text, and
/// chooses the row of the table in which the next byte is looked up.
struct WordDecoder {
    /// One store copies a piece, whatever the length of its text.
    private typealias Piece = SIMD2<UInt64>

    private struct Entry {
        var head = Piece.zero
        var count = 0
        /// The index of the row for the next byte; 0 if this byte ends a code.
        var nextRow = 0

        /// No word has this length.
        static var invalid: Entry { Entry(count: .max) }
    }

    private struct Cursor {
        var written = 0
        /// The index of the row for the next byte.
        var row = 0
    }

    private static let pieceBytes = 16
    /// `decode` checks the output's size once for each group of coded bytes.
    private static let groupBytes = 4

    private static let firstShortCode = 0x80
    private static let rowEntries = 256
    private static let escapedRow = rowEntries
    private static let firstLongRow = 2 * rowEntries

    /// The row of first bytes, the row of escaped bytes, and the rows of the long codes.
    private var entries = WordDecoder.makeFixedRows()
    /// The second piece of each entry. Few words have one, so these stay out of the cache.
    private var tails: [Piece] = []

    init() {
        // A growing array would leave its earlier copies resident. Unused capacity takes no memory.
        let countMax = Self.firstLongRow + WordCoding.wordsMax - WordCoding.shortWords
        entries.reserveCapacity(countMax)
        tails.reserveCapacity(countMax)
    }

    /// Decodes exactly `size` bytes into `output`. Returns false if the coded bytes are invalid, or
    /// decode to another size.
    mutating func decode(_ coded: RawSpan, into output: inout Scratch, size: Int) -> Bool {
        guard let codesAt = readWords(coded) else { return false }
        output.ensureCapacity(size + Self.groupBytes * WordCoding.wordBytesMax)
        return unsafe decode(
            codes: coded.extracting(droppingFirst: codesAt), into: output.base, size: size)
    }

    /// `output` must have space for a group of words beyond `size`.
    @inline(never)
    private func decode(codes: RawSpan, into output: UnsafeMutableRawPointer, size: Int) -> Bool {
        // This check saves one for each first byte.
        guard entries.count >= Self.rowEntries else { return false }
        var cursor = Cursor()
        var offset = 0
        while offset <= codes.count - Self.groupBytes, cursor.written <= size {
            let group = codes.integer(at: offset, as: UInt32.self)
            guard unsafe decode(lowByteOf: group, at: &cursor, into: output),
                unsafe decode(lowByteOf: group >> 8, at: &cursor, into: output),
                unsafe decode(lowByteOf: group >> 16, at: &cursor, into: output),
                unsafe decode(lowByteOf: group >> 24, at: &cursor, into: output)
            else { return false }
            offset += Self.groupBytes
        }
        guard cursor.written <= size else { return false }
        for index in offset..<codes.count {
            guard unsafe decode(lowByteOf: UInt32(codes[index]), at: &cursor, into: output)
            else { return false }
        }
        return cursor.written == size && cursor.row == 0
    }

    /// Returns false for an invalid code. `output` must have space for a word at the cursor.
    @inline(always)
    private func decode(
        lowByteOf bits: UInt32, at cursor: inout Cursor, into output: UnsafeMutableRawPointer
    ) -> Bool {
        let byte = Int(bits & 0xFF)
        let code = cursor.row &+ byte
        guard UInt(bitPattern: code) < UInt(entries.count) else { return false }
        let entry = entries[code]
        // This equals `entry.nextRow`, but that would make each lookup wait for the last one.
        let firstByteMask = (cursor.row &- 1) >> 63
        cursor.row = entries[byte].nextRow & firstByteMask
        unsafe output.storeBytes(of: entry.head, toByteOffset: cursor.written, as: Piece.self)
        if _slowPath(entry.count > Self.pieceBytes) {
            guard entry.count <= WordCoding.wordBytesMax else { return false }
            unsafe output.storeBytes(
                of: tails[code], toByteOffset: cursor.written &+ Self.pieceBytes, as: Piece.self)
        }
        cursor.written &+= entry.count
        return true
    }

    /// Fills the table from the list of words. Returns the offset of the codes, or nil if the list
    /// is invalid.
    private mutating func readWords(_ coded: RawSpan) -> Int? {
        guard coded.count >= 6 else { return nil }
        let words = Int(coded.integer(at: 0, as: UInt16.self))
        guard words <= WordCoding.wordsMax, 2 + words + 4 <= coded.count else { return nil }
        let counts = coded.slice(at: 2, count: words)
        var textBytes = 0
        for word in 0..<words {
            let count = Int(counts[word])
            guard count > 0, count <= WordCoding.wordBytesMax else { return nil }
            textBytes += count
        }
        let textAt = 2 + words
        let codesAt = textAt + textBytes + 4
        guard codesAt <= coded.count,
            Int(coded.integer(at: codesAt - 4, as: UInt32.self)) == coded.count - codesAt
        else { return nil }
        // The pieces of the last word reach beyond its end.
        var padded = [UInt8](coded.slice(at: textAt, count: textBytes))
        padded += repeatElement(0, count: Self.pieceBytes)
        setWords(counts: counts, texts: padded.bytes)
        return codesAt
    }

    /// Replaces the words of the previous block. The table ends with the last word, so a later
    /// code has no entry.
    private mutating func setWords(counts: RawSpan, texts: RawSpan) {
        let count = Self.firstLongRow + max(0, counts.count - WordCoding.shortWords)
        entries.removeLast(max(0, entries.count - count))
        entries += repeatElement(.invalid, count: count - entries.count)
        tails += repeatElement(.zero, count: max(0, count - tails.count))
        for word in 0..<WordCoding.shortWords { entries[Self.firstShortCode + word] = .invalid }
        var offset = 0
        for word in 0..<counts.count {
            let longWord = word - WordCoding.shortWords
            let code = longWord < 0 ? Self.firstShortCode + word : Self.firstLongRow + longWord
            let bytes = Int(counts[word])
            entries[code] = Entry(head: Self.piece(of: texts, at: offset), count: bytes)
            if bytes > Self.pieceBytes {
                tails[code] = Self.piece(of: texts, at: offset + Self.pieceBytes)
            }
            offset += bytes
        }
    }

    /// The first two rows, without the words.
    private static func makeFixedRows() -> [Entry] {
        var entries = [Entry](repeating: .invalid, count: firstLongRow)
        for byte in 0..<rowEntries {
            let literal = Entry(head: Piece(UInt64(byte), 0), count: 1)
            entries[escapedRow + byte] = literal
            if byte < firstShortCode { entries[byte] = literal }
        }
        let escape = 0xFF
        for (row, byte) in (firstShortCode + WordCoding.shortWords..<escape).enumerated() {
            entries[byte] = Entry(nextRow: firstLongRow + row * rowEntries)
        }
        entries[escape] = Entry(nextRow: escapedRow)
        return entries
    }

    @inline(always)
    private static func piece(of texts: RawSpan, at offset: Int) -> Piece {
        Piece(texts.integer(at: offset), texts.integer(at: offset + 8))
    }
}
