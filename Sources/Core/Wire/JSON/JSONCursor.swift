import CBytes
import Safety

/// A cursor in JSON text. It advances by one whole token or value at a time, and stops at the first
/// byte that RFC 8259 does not allow.
///
/// All JSON readers here use this cursor, so a search for a member checks the skipped text just as
/// the validator does. It does not recurse, so nesting costs no stack. In a long text, it lets
/// `JSONAutomaton` skip arrays, objects and strings that are not plain ASCII.
///
/// The private loads check no bounds, so each one must follow a comparison with `end`.
///
/// The methods that are not inlined take the cursor by value. So it stays in registers.
struct JSONCursor: ~Escapable {
    let bytes: RawSpan
    /// The next byte to read; after a failure, the byte that is at fault.
    var at: Int
    /// Why the last call returned false.
    var fault: JSONFault
    /// Whether the string of the last `skipString` contained a backslash. A string without one can be compared
    /// byte by byte.
    var sawEscape: Bool

    @inline(__always) var end: Int { bytes.byteCount }

    @_lifetime(copy bytes)
    init(_ bytes: RawSpan, at start: Int = 0) {
        self.bytes = bytes
        at = start
        fault = .unexpectedEnd
        sawEscape = false
    }

    /// The state of a copy of the cursor, after it has skipped something.
    private typealias SkipResult = (at: Int, fault: JSONFault, sawEscape: Bool, isValid: Bool)

    /// The current byte, or nil at the end.
    @inline(__always)
    var byte: UInt8? { at < end ? self[at] : nil }

    @inline(__always)
    private subscript(_ offset: Int) -> UInt8 {
        unsafe bytes.unsafeLoadUnaligned(fromUncheckedByteOffset: offset, as: UInt8.self)
    }

    @inline(__always)
    private func simd16(at offset: Int) -> SIMD16<UInt8> {
        unsafe bytes.unsafeLoadUnaligned(fromUncheckedByteOffset: offset, as: SIMD16<UInt8>.self)
    }

    @inline(__always)
    mutating func fail(_ reason: JSONFault, at offset: Int) -> Bool {
        fault = offset >= end ? .unexpectedEnd : reason
        at = min(offset, end)
        return false
    }

    // MARK: Tokens

    @inline(__always)
    mutating func skipWhitespace() {
        if at < end && self[at] <= 0x20 { at = whitespaceEnd(from: at) }
    }

    /// Skips white space and returns the byte after it, or nil at the end.
    @inline(__always)
    private mutating func peekAfterWhitespace() -> UInt8? {
        guard at < end else { return nil }
        if _fastPath(self[at] > 0x20) { return self[at] }
        at = whitespaceEnd(from: at)
        return byte
    }

    /// Pretty-printed text has a line feed and then a run of blanks: one or two blocks.
    @inline(never)
    private func whitespaceEnd(from start: Int) -> Int {
        var i = start
        while i &+ 16 <= end {
            let block = simd16(at: i)
            let blanks =
                block.marking(equalTo: 0x20) | block.marking(equalTo: 0x0A)
                | block.marking(equalTo: 0x0D)
                | block.marking(equalTo: 0x09)
            let others = ~blanks
            if !others.isUnmarked { return i &+ others.firstMarked }
            i = i &+ 16
        }
        while i < end, isBlank(self[i]) { i = i &+ 1 }
        return i
    }

    @inline(__always)
    private func isBlank(_ byte: UInt8) -> Bool {
        byte == 0x20 || byte == 0x0A || byte == 0x0D || byte == 0x09
    }

    /// Skips `wanted` and the white space before it.
    @inline(__always)
    mutating func skip(_ wanted: UInt8, else reason: JSONFault) -> Bool {
        guard peekAfterWhitespace() == wanted else { return fail(reason, at: at) }
        at &+= 1
        return true
    }

    /// Skips a string. The cursor must be at its opening quote.
    @inline(always)
    mutating func skipString() -> Bool {
        sawEscape = false
        let i = plainTextEnd(from: at &+ 1)
        if _fastPath(i < end && self[i] == 0x22) {
            at = i &+ 1
            return true
        }
        let result = scanString(from: i)
        at = result.at
        fault = result.fault
        sawEscape = result.sawEscape
        return result.isValid
    }

    @inline(never)
    private func scanString(from start: Int) -> SkipResult {
        if end &- start >= JSONAutomaton.textBytesMin { return scanStringInLongText(from: start) }
        var cursor = self
        let isValid = cursor.skipString(from: start)
        return (cursor.at, cursor.fault, cursor.sawEscape, isValid)
    }

    @inline(never)
    private func scanStringInLongText(from start: Int) -> SkipResult {
        let stop = JSONAutomaton.skipRestOfString(in: bytes, from: start)
        let backslash = ByteScan.firstIndex(
            of: 0x5C, or: 0x5C, in: bytes, from: start, to: stop.offset)
        return (stop.offset, stop.fault ?? fault, backslash < stop.offset, stop.fault == nil)
    }

    /// Skips the rest of a string that is not plain ASCII text, from `start` on.
    private mutating func skipString(from start: Int) -> Bool {
        var i = start
        while true {
            guard i < end else { return fail(.unexpectedEnd, at: end) }
            let byte = self[i]
            if byte == 0x22 {
                at = i + 1
                return true
            }
            if byte == 0x5C {
                sawEscape = true
                at = i
                guard skipEscape() else { return false }
                i = at
            } else if byte < 0x20 {
                return fail(.controlCharacter, at: i)
            } else {
                // Non-ASCII characters usually come in runs, so validate the whole run here.
                repeat {
                    let length = UTF8Text.sequenceLength(bytes, at: i)
                    guard length > 0 else { return fail(.badUTF8, at: i) }
                    i = i &+ length
                } while i < end && self[i] >= 0x80
            }
            i = plainTextEnd(from: i)
        }
    }

    /// The next byte that is not plain ASCII text: a quote, a backslash, a control character, or
    /// part of a longer sequence.
    @inline(always)
    private func plainTextEnd(from start: Int) -> Int {
        // Most strings end in their first block. A loop here would cost each of them its set-up.
        guard start &+ 16 <= end else { return longPlainTextEnd(from: start) }
        let stops = simd16(at: start).stringStops
        return stops.isUnmarked ? longPlainTextEnd(from: start &+ 16) : start &+ stops.firstMarked
    }

    @inline(never)
    private func longPlainTextEnd(from start: Int) -> Int {
        var i = start
        while i &+ 16 <= end {
            let stops = simd16(at: i).stringStops
            if !stops.isUnmarked { return i &+ stops.firstMarked }
            i = i &+ 16
        }
        if end >= 16, i < end {
            let last = simd16(at: end &- 16)
            return i &+ last.stringStops.firstMarkedLane(inLast: end &- i)
        }
        while i < end {
            let byte = self[i]
            if byte < 0x20 || byte == 0x22 || byte == 0x5C || byte >= 0x80 { break }
            i = i &+ 1
        }
        return i
    }

    /// Skips the escape at the cursor. A surrogate pair is skipped as a whole.
    mutating func skipEscape() -> Bool {
        guard at + 1 < end else { return fail(.unexpectedEnd, at: end) }
        switch self[at + 1] {
        case 0x22, 0x5C, 0x2F, 0x62, 0x66, 0x6E, 0x72, 0x74:
            at += 2
            return true
        case 0x75:
            break
        default:
            return fail(.badEscape, at: at + 1)
        }
        guard let unit = parseFourHexDigits(at: at + 2) else { return false }
        if unit & 0xF800 != 0xD800 {
            at += 6
            return true
        }
        let first = at
        guard unit < 0xDC00 else { return fail(.loneSurrogate, at: first) }
        guard at + 6 < end else { return fail(.unexpectedEnd, at: end) }
        guard self[at + 6] == 0x5C else { return fail(.loneSurrogate, at: first) }
        guard at + 7 < end else { return fail(.unexpectedEnd, at: end) }
        guard self[at + 7] == 0x75 else { return fail(.loneSurrogate, at: first) }
        guard let second = parseFourHexDigits(at: at + 8) else { return false }
        guard second & 0xFC00 == 0xDC00 else { return fail(.loneSurrogate, at: first) }
        at += 12
        return true
    }

    /// The value of four hexadecimal digits. If they are invalid, sets `fault` and returns nil.
    mutating func parseFourHexDigits(at start: Int) -> UInt32? {
        var unit: UInt32 = 0
        for i in start..<(start + 4) {
            guard i < end else {
                _ = fail(.unexpectedEnd, at: end)
                return nil
            }
            let byte = self[i]
            let digit: UInt8
            switch byte {
            case 0x30...0x39: digit = byte &- 0x30
            case 0x41...0x46: digit = byte &- 0x37
            case 0x61...0x66: digit = byte &- 0x57
            default:
                _ = fail(.badEscape, at: i)
                return nil
            }
            unit = unit << 4 | UInt32(digit)
        }
        return unit
    }

    /// Skips the number at the cursor (RFC 8259 §6).
    @inline(always)
    private mutating func skipNumber() -> Bool {
        var i = at
        if self[i] == 0x2D { i = i &+ 1 }
        guard i < end, isDigit(self[i]) else { return fail(.badNumber, at: i) }
        if self[i] == 0x30 {
            i = i &+ 1
            if i < end, isDigit(self[i]) { return fail(.badNumber, at: i) }
        } else {
            i = digitsEnd(from: i)
        }
        if i < end, self[i] == 0x2E {
            i = i &+ 1
            guard i < end, isDigit(self[i]) else { return fail(.badNumber, at: i) }
            i = digitsEnd(from: i)
        }
        if i < end, self[i] | 0x20 == 0x65 {
            i = i &+ 1
            if i < end, self[i] == 0x2B || self[i] == 0x2D { i = i &+ 1 }
            guard i < end, isDigit(self[i]) else { return fail(.badNumber, at: i) }
            i = digitsEnd(from: i)
        }
        at = i
        return true
    }

    @inline(__always)
    private func isDigit(_ byte: UInt8) -> Bool { byte &- 0x30 < 10 }

    @inline(__always)
    private func digitsEnd(from start: Int) -> Int {
        var i = start
        while i < end, isDigit(self[i]) { i = i &+ 1 }
        return i
    }

    @inline(__always)
    private mutating func skipLiteral(_ literal: StaticString) -> Bool {
        let count = literal.utf8CodeUnitCount
        guard count <= end &- at,
            unsafe nt_same(bytes.unsafeBuffer.baseAddress! + at, literal.utf8Start, count)
        else {
            return fail(.badLiteral, at: firstDifference(from: literal))
        }
        at &+= count
        return true
    }

    /// Where the text departs from a literal that it does not begin with.
    @inline(never)
    private func firstDifference(from literal: StaticString) -> Int {
        var i = at
        while i < end, self[i] == literal.bytes[i - at] { i += 1 }
        return i
    }

    // MARK: Values

    /// Skips one value and the white space before it. `depthMax` limits the value's nesting.
    ///
    /// Each open container takes one bit (1 for an object), so 128 levels fit one integer and need
    /// no stack.
    @inline(__always)
    mutating func skipValue(depthMax: Int) -> Bool {
        let result = scanValue(depthMax: depthMax)
        at = result.at
        fault = result.fault
        return result.isValid
    }

    @inline(never)
    private func scanValue(depthMax: Int) -> (at: Int, fault: JSONFault, isValid: Bool) {
        var cursor = self
        let isValid = cursor.skipValueInline(depthMax: depthMax)
        return (cursor.at, cursor.fault, isValid)
    }

    @inline(always)
    private mutating func skipValueInLongText(depthMax: Int) -> Bool {
        let stop = JSONAutomaton.skipValue(in: bytes, from: at, depthMax: depthMax)
        at = stop.offset
        fault = stop.fault ?? fault
        return stop.fault == nil
    }

    @inline(always)
    private mutating func skipValueInline(depthMax: Int) -> Bool {
        var kinds: UInt128 = 0
        var depth = 0
        var wantsName = false
        while true {
            guard let byte = peekAfterWhitespace() else { return fail(.unexpectedEnd, at: end) }
            if byte == 0x22 {
                guard skipString() else { return false }
                if wantsName {
                    wantsName = false
                    guard skip(0x3A, else: .missingColon) else { return false }
                    continue
                }
            } else if wantsName {
                return fail(.missingName, at: at)
            } else if byte == 0x7B || byte == 0x5B {
                if depth == 0, end &- at >= JSONAutomaton.textBytesMin {
                    return skipValueInLongText(depthMax: depthMax)
                }
                guard depth < depthMax else { return fail(.tooDeep, at: at) }
                at &+= 1
                // In ASCII, each closing bracket is its opening bracket plus two.
                if peekAfterWhitespace() == byte &+ 2 {
                    at &+= 1
                } else {
                    depth &+= 1
                    wantsName = byte == 0x7B
                    kinds = kinds &<< 1 | (wantsName ? 1 : 0)
                    continue
                }
            } else if byte == 0x2D || isDigit(byte) {
                guard skipNumber() else { return false }
            } else if byte == 0x74 {
                guard skipLiteral("true") else { return false }
            } else if byte == 0x66 {
                guard skipLiteral("false") else { return false }
            } else if byte == 0x6E {
                guard skipLiteral("null") else { return false }
            } else {
                return fail(.unexpectedByte, at: at)
            }
            while true {
                if depth == 0 { return true }
                guard let next = peekAfterWhitespace() else { return fail(.unexpectedEnd, at: end) }
                let isObject = kinds & 1 == 1
                if next == 0x2C {
                    at &+= 1
                    wantsName = isObject
                    break
                }
                guard next == (isObject ? 0x7D : 0x5D) else { return fail(.missingComma, at: at) }
                at &+= 1
                depth &-= 1
                kinds = kinds &>> 1
            }
        }
    }
}
