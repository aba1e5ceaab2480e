import Glibc

enum Arguments {
    /// The arguments after the program's name, as raw bytes.
    static func read(
        _ count: Int32, _ argv: UnsafeMutablePointer<UnsafeMutablePointer<CChar>?>?
    ) -> [[UInt8]] {
        guard let argv = unsafe argv else { return [] }
        return (1..<max(1, Int(count))).map { index in
            guard let text = unsafe argv[index] else { return [] }
            return unsafe [UInt8](UnsafeRawBufferPointer(start: text, count: strlen(text)))
        }
    }
}
