import Safety

/// A count in a query or a body.
public enum WholeNumber {
    /// Up to 15 decimal digits, which JavaScript can count too.
    public static func parse(_ text: RawSpan) -> Int? {
        guard (1...15).contains(text.byteCount) else { return nil }
        var number = 0
        for index in 0..<text.byteCount {
            let digit = text[index] &- 0x30
            guard digit < 10 else { return nil }
            number = number * 10 + Int(digit)
        }
        return number
    }
}
