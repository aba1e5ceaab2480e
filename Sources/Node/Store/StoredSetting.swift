/// A value of CONFIG SET in `ReservedTable.settings`: a JSON string that needs no escapes.
enum StoredSetting {
    static func value(_ text: String) -> [UInt8] { Array("\"\(text)\"".utf8) }

    static func text(_ value: UnsafeRawBufferPointer) -> String {
        unsafe String(decoding: value.dropFirst().dropLast(), as: UTF8.self)
    }
}

extension Shard {
    /// Writes a setting on the shard of its name. False: the write was not sent.
    mutating func storeSetting(_ name: [UInt8], _ text: String, ticket: UInt64) -> Bool {
        unsafe name.withUnsafeBytes { name in
            unsafe StoredSetting.value(text).withUnsafeBytes {
                unsafe store(name, $0, in: ReservedTable.settings, onlyNew: false, ticket: ticket)
            }
        }
    }
}
