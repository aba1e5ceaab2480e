import Glibc
import Safety

/// Numbers as Redis reads and writes them.
public enum RESPNumber {
    /// Parses a 64-bit integer in Redis' canonical form: no plus sign, no leading zero, no space.
    public static func parseInteger(_ text: RawSpan) -> Int64? {
        let count = text.count
        guard count > 0, count <= 20 else { return nil }
        var at = 0
        let isNegative = text[0] == UInt8(ascii: "-")
        if isNegative {
            at = 1
            guard count > 1 else { return nil }
        }
        let first = text[at]
        if first == UInt8(ascii: "0") { return count == 1 ? 0 : nil }
        guard first &- 0x31 < 9 else { return nil }
        var value: UInt64 = 0
        while at < count {
            let digit = text[at] &- 0x30
            guard digit < 10 else { return nil }
            let (scaled, isOver) = value.multipliedReportingOverflow(by: 10)
            let (sum, isFull) = scaled.addingReportingOverflow(UInt64(digit))
            if isOver || isFull { return nil }
            value = sum
            at += 1
        }
        if isNegative {
            return value <= 1 << 63 ? Int64(truncatingIfNeeded: 0 &- value) : nil
        }
        return value < 1 << 63 ? Int64(value) : nil
    }

    /// Parses the whole text as C's `strtod` does: `1e3`, `inf`, `0x1p4`. Refuses NaN.
    public static func parseDouble(_ text: RawSpan) -> Double? {
        if let whole = parseShortDigits(text) { return Double(whole) }
        return unsafe parse(text) { unsafe strtod($0, &$1) }
    }

    /// Up to fifteen digits, which a double holds exactly. Most scores need no `strtod`.
    private static func parseShortDigits(_ text: RawSpan) -> Int? {
        guard text.count > 0, text.count <= 15 else { return nil }
        var value = 0
        for index in 0..<text.count {
            let digit = text[index] &- 0x30
            guard digit < 10 else { return nil }
            value = value &* 10 &+ Int(digit)
        }
        return value
    }

    /// A double as Redis 7 writes it: a whole number plainly, others with seventeen digits, `inf`
    /// and `-inf`.
    public static func withText(of value: Double, _ body: (RawSpan) -> Void) {
        if value.isInfinite {
            let name: StaticString = value < 0 ? "-inf" : "inf"
            return body(name.bytes)
        }
        // Most scores are whole, and printf would take longer than all the rest of a ZRANGE.
        if abs(value) < 0x1p53, Double(Int(value)).bitPattern == value.bitPattern {
            return withText(decimal: Int64(value), body)
        }
        withFormatted("%.17g", values: [value], capacity: 64, body)
    }

    /// Lends the digits of a whole number to `body`.
    @inline(__always)
    public static func withText<Result>(decimal value: Int64, _ body: (RawSpan) -> Result) -> Result
    {
        ByteWriter.withScratch(capacity: 32) { writer in
            writer.write(decimal: Int(value))
            return body(writer.bytes())
        }
    }

    // MARK: Long doubles, for INCRBYFLOAT

    #if arch(x86_64)
    public typealias Long = Float80
    #else
    public typealias Long = Double
    #endif

    /// Redis does not accept a longer text as a number.
    private static let longTextBytesMax = 5 * 1024

    public static func parseLongDouble(_ text: RawSpan) -> Long? {
        guard text.count < longTextBytesMax else { return nil }
        #if arch(x86_64)
        return unsafe parse(text) { unsafe strtold($0, &$1) }
        #else
        return parse(text) { strtod($0, &$1) }
        #endif
    }

    /// Formats the sum with seventeen decimals and removes trailing zeros.
    public static func withText(of value: Long, _ body: (RawSpan) -> Void) {
        #if arch(x86_64)
        let format = "%.17Lf"
        #else
        let format = "%.17f"
        #endif
        withFormatted(format, values: [value], capacity: longTextBytesMax) { text in
            var count = text.count
            if text.contains(UInt8(ascii: ".")) {
                while text[count - 1] == UInt8(ascii: "0") { count -= 1 }
                if text[count - 1] == UInt8(ascii: ".") { count -= 1 }
            }
            if count == 2, text[0] == UInt8(ascii: "-"), text[1] == 0x30 {
                return body(text.extracting(1..<2))
            }
            body(text.extracting(..<count))
        }
    }

    // MARK: C's side

    /// Gives `convert` a zero-terminated copy. Returns nil if C would stop early or skip leading
    /// white space.
    private static func parse<Number: FloatingPoint>(
        _ text: RawSpan,
        _ convert: (UnsafePointer<CChar>, _ end: inout UnsafeMutablePointer<CChar>?) -> Number
    ) -> Number? {
        guard let first = text.first, first != 0x20, !(0x09...0x0D).contains(first) else {
            return nil
        }
        var copy = [CChar](repeating: 0, count: text.count + 1)
        for index in 0..<text.count { copy[index] = CChar(truncatingIfNeeded: text[index]) }
        return unsafe copy.withUnsafeMutableBufferPointer { copy in
            var end: UnsafeMutablePointer<CChar>? = nil
            errno = 0
            let value = unsafe convert(copy.baseAddress!, &end)
            guard unsafe end == copy.baseAddress! + (copy.count - 1), !value.isNaN else {
                return nil
            }
            if errno == ERANGE, value.isInfinite || value == 0 { return nil }
            return value
        }
    }

    private static func withFormatted(
        _ format: String, values: [any CVarArg], capacity: Int, _ body: (RawSpan) -> Void
    ) {
        unsafe withUnsafeTemporaryAllocation(byteCount: capacity, alignment: 1) { buffer in
            let count = unsafe withVaList(values) { list in
                unsafe vsnprintf(
                    buffer.baseAddress?.assumingMemoryBound(to: CChar.self), capacity, format, list)
            }
            let shown = min(Int(count), capacity - 1)
            unsafe body(buffer.bytes.extracting(..<shown))
        }
    }
}
