public import Options
import Safety

/// A value of CONFIG SET in `ReservedTable.settings`: a JSON string that needs no escapes.
public enum StoredSetting {
    /// One settings record holds all libraries, in the format of FUNCTION DUMP. So a change to
    /// several libraries is atomic, even in a crash.
    public static let functionsName = Array("_functions".utf8)

    /// This record says whether a restore into the running node or cluster has sent all records.
    public static let restoreName = Array("_restore".utf8)
    public static let unfinishedRestore = encode("unfinished")
    public static let finishedRestore = encode("finished")

    public static func encode(_ text: String) -> [UInt8] { Array("\"\(text)\"".utf8) }

    public static func decode(_ value: RawSpan) -> String {
        String(decoding: value.extracting(droppingFirst: 1).extracting(droppingLast: 1))
    }
}

/// The record of a changed option. Its value is a JSON string.
extension SharedOption {
    /// The key of the option's record. It can't collide with a table's name, which never begins
    /// with `_`.
    public var storedName: [UInt8] { Array("_\(rawValue)".utf8) }

    public static func parseStored(
        key: RawSpan, value: RawSpan
    ) -> (option: SharedOption, value: String)? {
        let name = Array(key)
        guard name.first == UInt8(ascii: "_"),
            let option = allCases.first(where: { $0.canChange && $0.storedName == name })
        else { return nil }
        return (option, StoredSetting.decode(value))
    }
}
