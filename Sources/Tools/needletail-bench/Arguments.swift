enum Arguments {
    /// The arguments after the program's name.
    static func read(
        _ count: Int32, _ words: UnsafeMutablePointer<UnsafeMutablePointer<CChar>?>?
    ) -> [String] {
        guard let words = unsafe words else { return [] }
        return (1..<max(1, Int(count))).compactMap { place in
            unsafe words[place].map { unsafe String(cString: $0) }
        }
    }
}
