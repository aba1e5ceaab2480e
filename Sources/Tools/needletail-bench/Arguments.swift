enum Arguments {
    /// The arguments after the program's name.
    static func read(
        _ count: Int32, _ argv: UnsafeMutablePointer<UnsafeMutablePointer<CChar>?>?
    ) -> [String] {
        guard let argv = unsafe argv else { return [] }
        return (1..<max(1, Int(count))).compactMap { index in
            unsafe argv[index].map { unsafe String(cString: $0) }
        }
    }
}
