import Safety
internal import Wire

/// The kinds of field that tokens, key sets and stored records have.
extension JSONText {

    /// A field that names somebody: a string that is not empty, or the digits of a whole number.
    func nonEmptyName(_ name: String) -> [UInt8]? {
        let digits = (self[name]?.bytes).flatMap { raw in
            raw.allSatisfy { $0 &- 0x30 < 10 } ? raw : nil
        }
        return (string(forField: name) ?? digits).flatMap { $0.isEmpty ? nil : $0 }
    }

    /// Decodes a field from URL-safe base64, which key sets use for numbers.
    func base64URLDecoded(_ name: String) -> [UInt8]? {
        guard let text = string(forField: name) else { return nil }
        return Base64.decoded(text.bytes, .urlSafe)
    }

    /// Seconds since 1970, without the fraction that RFC 7519 section 2 allows. nil if the field
    /// is not such a number.
    func seconds(_ name: String) -> UInt64? {
        guard let value = self[name]?.bytes else { return nil }
        let whole = value.prefix { $0 != UInt8(ascii: ".") }
        let fraction = value.dropFirst(whole.count + 1)
        guard !whole.isEmpty, whole.count <= FlatObject.digitsMax,
            whole.allSatisfy({ $0 &- UInt8(ascii: "0") < 10 }),
            fraction.allSatisfy({ $0 &- UInt8(ascii: "0") < 10 })
        else { return nil }
        return whole.reduce(0) { $0 * 10 + UInt64($1 - UInt8(ascii: "0")) }
    }
}
