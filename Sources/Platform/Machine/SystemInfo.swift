import Glibc

/// Information about this process and about the operating system.
public enum SystemInfo {
    /// All memory that the process has resident, with its code and other files.
    public static var residentBytes: Int {
        let pages = FileBytes.readText("/proc/self/statm")?.split(separator: " ").dropFirst()
        return (pages?.first.flatMap { Int($0) } ?? 0) * 4096
    }

    /// The value of an environment variable; nil if it is not set.
    public static func environment(_ name: String) -> String? {
        unsafe getenv(name).map { unsafe String(cString: $0) }
    }

    public static var executable: String {
        var path = [CChar](repeating: 0, count: 4096)
        let count = unsafe readlink("/proc/self/exe", &path, path.count)
        return String(
            decoding: path.prefix(max(0, count)).map { UInt8(bitPattern: $0) }, as: UTF8.self)
    }

    /// `Linux 6.1.0 x86_64`
    public static var system: String {
        var names = utsname()
        guard unsafe uname(&names) == 0 else { return "Linux" }
        return
            "\(string(fromCChars: &names.sysname)) \(string(fromCChars: &names.release)) \(string(fromCChars: &names.machine))"
    }

    private static func string<Chars>(fromCChars chars: inout Chars) -> String {
        unsafe withUnsafeBytes(of: &chars) { bytes in
            unsafe String(decoding: bytes.prefix { $0 != 0 }, as: UTF8.self)
        }
    }
}
