/// FTP's times, which are all in UTC.
public enum FTPTime {
    /// `19941106084937` (RFC 3659 2.3).
    public static func format(_ timeMs: Int64) -> [UInt8] {
        let digits = HTTPDate.rfc3339(epochMs: UInt64(clamping: timeMs)).utf8
        return Array(digits.lazy.filter { $0 &- 0x30 < 10 }.prefix(14))
    }

    /// Reads that form from 1970 on, and drops a fraction of a second.
    public static func parse(_ text: ArraySlice<UInt8>) -> Int64? {
        let whole = text.prefix { $0 != UInt8(ascii: ".") }
        guard whole.count == 14, let digits = FTPCommand.parseDecimal(whole),
            whole.count == text.count || FTPCommand.parseDecimal(text.dropFirst(15)) != nil
        else { return nil }
        let (date, clock) = digits.quotientAndRemainder(dividingBy: 1_000_000)
        let year = date / 10_000
        let month = date / 100 % 100
        guard year >= 1970, (1...12).contains(month) else { return nil }
        let leapYear = month > 2 ? year : year - 1
        let leapDays = leapYear / 4 - leapYear / 100 + leapYear / 400 - leapDaysBefore1970
        let days = (year - 1970) * 365 + leapDays + daysBeforeMonth[month - 1] + date % 100 - 1
        let seconds = clock / 10_000 * 3600 + clock / 100 % 100 * 60 + clock % 100
        let timeMs = Int64(days * 86_400 + seconds) * 1000
        // The 30th of February would be written as another day.
        return Self.format(timeMs).elementsEqual(whole) ? timeMs : nil
    }

    /// As `ls -l` shows it: `Nov 06 08:49` within the last half year, else `Nov 06  1994`.
    static func formatForListing(_ timeMs: Int64, nowMs: Int64) -> [UInt8] {
        let date = HTTPDate(epochSeconds: timeMs / 1000).text
        let isRecent = (nowMs - halfYearMs...nowMs + clockErrorMs).contains(timeMs)
        let indices =
            [8, 9, 10, 4, 5, 6, 7] + (isRecent ? [17, 18, 19, 20, 21] : [11, 12, 13, 14, 15])
        return indices.map { date[$0] }
    }

    private static let daysBeforeMonth = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334]
    private static let leapDaysBefore1970 = 477
    private static let halfYearMs: Int64 = 180 * 86_400_000
    /// A file from another node may be a little ahead of this node's clock.
    private static let clockErrorMs: Int64 = 60_000
}
