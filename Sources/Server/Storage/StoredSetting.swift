public import Options

/// A value of CONFIG SET in `ReservedTable.settings`: a JSON string that needs no escapes.
public enum StoredSetting {
    /// One settings record holds all libraries, in the format of FUNCTION DUMP. So a change to
    /// several libraries is atomic, even in a crash.
    public static let functionsName = Array("_functions".utf8)

    public static func value(_ text: String) -> [UInt8] { Array("\"\(text)\"".utf8) }

    public static func text(_ value: UnsafeRawBufferPointer) -> String {
        unsafe String(decoding: value.dropFirst().dropLast(), as: UTF8.self)
    }
}

/// The record of a changed option. Its value is a JSON string.
extension SharedOption {
    /// The key of the option's record. It can't collide with a table's name, which never begins
    /// with `_`.
    public var storedName: [UInt8] { Array("_\(rawValue)".utf8) }

    public static func stored(
        _ key: UnsafeRawBufferPointer, _ value: UnsafeRawBufferPointer
    ) -> (option: SharedOption, value: String)? {
        let name = unsafe Array(key)
        guard name.first == UInt8(ascii: "_"),
            let option = allCases.first(where: { $0.canChange && $0.storedName == name })
        else { return nil }
        return (option, unsafe StoredSetting.text(value))
    }
}
