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
