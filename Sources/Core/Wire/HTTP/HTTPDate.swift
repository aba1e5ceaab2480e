import Safety

/// A time in HTTP's format: `Sun, 06 Nov 1994 08:49:37 GMT` (RFC 9110 5.6.7, IMF-fixdate).
///
/// A plain value of 29 bytes, made once a second and copied into every reply.
public struct HTTPDate: Sendable, BitwiseCopyable {
    public static let byteCount = 29

    /// The 29 characters, padded with three zeros to four words.
    @usableFromInline var text: InlineArray<32, UInt8>

    /// The date for a Unix time. It is clamped to the years 1 to 9999, which fit four digits.
    public init(epochSeconds: Int64) {
        let earliest: Int64 = -62_135_596_800
        let latest: Int64 = 253_402_300_799
        let moment = min(max(epochSeconds, earliest), latest)
        let secondsADay: Int64 = 86_400
        let second = (moment % secondsADay + secondsADay) % secondsADay
        let day = (moment - second) / secondsADay

        text = InlineArray(repeating: 0)
        let (year, month, dayOfMonth) = Self.civilDate(fromEpochDay: day)
        // 1970 began on a Thursday.
        copy("SunMonTueWedThuFriSat", from: ((day + 4) % 7 + 7) % 7 * 3, count: 3, at: 0)
        copy(", ", from: 0, count: 2, at: 3)
        write(twoDigits: dayOfMonth, at: 5)
        copy(" ", from: 0, count: 1, at: 7)
        copy("JanFebMarAprMayJunJulAugSepOctNovDec", from: (month - 1) * 3, count: 3, at: 8)
        copy(" ", from: 0, count: 1, at: 11)
        write(twoDigits: year / 100, at: 12)
        write(twoDigits: year % 100, at: 14)
        copy(" ", from: 0, count: 1, at: 16)
        write(twoDigits: second / 3600, at: 17)
        copy(":", from: 0, count: 1, at: 19)
        write(twoDigits: second / 60 % 60, at: 20)
        copy(":", from: 0, count: 1, at: 22)
        write(twoDigits: second % 60, at: 23)
        copy(" GMT", from: 0, count: 4, at: 25)
    }

    /// A time in the format of RFC 3339, in UTC with milliseconds: `1994-11-06T08:49:37.000Z`.
    public static func rfc3339(epochMs: UInt64) -> String {
        let ms = Int64(min(epochMs, 253_402_300_799_999))
        let (year, month, day) = civilDate(fromEpochDay: ms / 86_400_000)
        func twoDigits(_ number: Int64) -> String { number < 10 ? "0\(number)" : "\(number)" }
        let time =
            "\(twoDigits(ms / 3_600_000 % 24)):\(twoDigits(ms / 60_000 % 60)):\(twoDigits(ms / 1000 % 60))"
        return
            "\(year)-\(twoDigits(month))-\(twoDigits(day))T\(time).\(ms / 100 % 10)\(twoDigits(ms % 100))Z"
    }

    /// Year, month and day of a day counted from 1970-01-01, in the Gregorian calendar.
    ///
    /// Counting years from March puts the leap day last, so the first day of a month is a linear
    /// function of the month. 400 years are always 146,097 days.
    private static func civilDate(fromEpochDay day: Int64) -> (
        year: Int64, month: Int64, day: Int64
    ) {
        let daysFromYearZero = day + 719_468
        let era = (daysFromYearZero >= 0 ? daysFromYearZero : daysFromYearZero - 146_096) / 146_097
        let dayOfEra = daysFromYearZero - era * 146_097
        let yearOfEra =
            (dayOfEra - dayOfEra / 1460 + dayOfEra / 36_524 - dayOfEra / 146_096) / 365
        let dayOfYear = dayOfEra - (365 * yearOfEra + yearOfEra / 4 - yearOfEra / 100)
        let monthFromMarch = (5 * dayOfYear + 2) / 153
        let month = monthFromMarch < 10 ? monthFromMarch + 3 : monthFromMarch - 9
        let year = yearOfEra + era * 400 + (month <= 2 ? 1 : 0)
        return (year, month, dayOfYear - (153 * monthFromMarch + 2) / 5 + 1)
    }

    private mutating func copy(_ source: StaticString, from: Int64, count: Int, at offset: Int) {
        for index in 0..<count {
            text[offset + index] = source.bytes[Int(from) + index]
        }
    }

    private mutating func write(twoDigits number: Int64, at offset: Int) {
        text[offset] = 0x30 + UInt8(number / 10)
        text[offset + 1] = 0x30 + UInt8(number % 10)
    }
}

extension ByteWriter {
    @inlinable @inline(__always)
    public mutating func write(_ date: HTTPDate) {
        let target = unsafe appendUninitialized(HTTPDate.byteCount)
        let span = date.text.span
        unsafe span.withUnsafeBytes { source in
            unsafe UnsafeMutableRawPointer(target).copyMemory(
                from: source.baseAddress!, byteCount: HTTPDate.byteCount)
        }
    }
}
