import Glibc
import Machine

/// The machine that runs the generator.
enum Host {
    /// It has no name and no address, so people can publish it.
    static var description: String {
        var words = [Cells.counted(Double(sysconf(Int32(_SC_NPROCESSORS_ONLN))), "processor")]
        if let model = value("/proc/cpuinfo", "model name") { words[0] += " (\(model))" }
        if let bytes = memoryBytes("MemTotal") {
            words.append("\(Cells.decimals(bytes / 0x1p30, 1)) GiB")
        }
        if let kernel = value("/proc/sys/kernel/osrelease", "") { words.append("Linux \(kernel)") }
        return words.joined(separator: ", ")
    }

    static var time: String {
        var now = Glibc.time(nil)
        var parts = unsafe tm()
        unsafe gmtime_r(&now, &parts)
        var date = [UInt8](repeating: 0, count: 32)
        let count = unsafe strftime(&date, date.count, "%Y-%m-%d %H:%M UTC", &parts)
        return String(decoding: date[..<count], as: UTF8.self)
    }

    /// A field of /proc/meminfo.
    static func memoryBytes(_ name: String) -> Double? {
        value("/proc/meminfo", name).flatMap { Double($0.prefix { $0 != " " }) }.map { $0 * 1024 }
    }

    private static func value(_ path: String, _ name: String) -> Substring? {
        let line = FileBytes.text(path)?.split(separator: "\n").first { $0.hasPrefix(name) }
        return line?.dropFirst(name.count).drop { " \t:".contains($0) }
    }
}
