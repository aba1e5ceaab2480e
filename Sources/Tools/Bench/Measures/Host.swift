import Glibc
import Machine

/// The machine that runs the generator.
enum Host {
    static var processorCount: Int { sysconf(Int32(_SC_NPROCESSORS_ONLN)) }

    /// If the kernel refuses, only timing is affected.
    static func keepThreadOnItsProcessor() {
        if let processor = Thread.currentCPU { try? Thread.pin(cpu: processor) }
    }

    /// It has no name and no address, so people can publish it.
    static var description: String {
        var parts = [TextFormat.counted(Double(processorCount), "processor")]
        if let model = readField(inFile: "/proc/cpuinfo", named: "model name") {
            parts[0] += " (\(model))"
        }
        if let bytes = memoryBytes(field: "MemTotal") {
            parts.append("\(TextFormat.decimal(bytes / 0x1p30, digits: 1)) GiB")
        }
        if let kernel = readField(inFile: "/proc/sys/kernel/osrelease", named: "") {
            parts.append("Linux \(kernel)")
        }
        return parts.joined(separator: ", ")
    }

    static var time: String {
        var now = Glibc.time(nil)
        var date = [UInt8](repeating: 0, count: 32)
        let count = unsafe strftime(&date, date.count, "%Y-%m-%d %H:%M UTC", gmtime(&now))
        return String(decoding: date[..<count], as: UTF8.self)
    }

    /// A field of /proc/meminfo.
    static func memoryBytes(field name: String) -> Double? {
        readField(inFile: "/proc/meminfo", named: name).flatMap { Double($0.prefix { $0 != " " }) }
            .map { $0 * 1024 }
    }

    /// The time of all processors since the boot, in clock ticks. `busy` is what this machine's
    /// programs used. `stolen` is what its hypervisor gave to others, although it had work.
    static func processorTicks() -> (busy: Double, stolen: Double, all: Double)? {
        let fields = readField(inFile: "/proc/stat", named: "cpu")?.split(separator: " ").compactMap
        { Double($0) }
        // user nice system idle iowait irq softirq steal
        guard let ticks = fields?.prefix(8), ticks.count == 8 else { return nil }
        let all = ticks.reduce(0, +)
        return (busy: all - ticks[3] - ticks[4] - ticks[7], stolen: ticks[7], all: all)
    }

    /// `/tmp` may be in memory, so the default is another folder.
    static var temporaryDirectory: String { SystemInfo.environment("TMPDIR") ?? "/var/tmp" }

    /// A file for writing that vanishes when it is closed (`O_TMPFILE`).
    static func openUnnamedFile(in directory: String) -> Int32? {
        let unnamed: Int32 = 0o20_000_000 | O_DIRECTORY
        let fd = unsafe open(directory, unnamed | O_WRONLY | O_CLOEXEC, 0o600)
        return fd >= 0 ? fd : nil
    }

    private static func readField(inFile path: String, named name: String) -> Substring? {
        let line = FileBytes.readText(path)?.split(separator: "\n").first { $0.hasPrefix(name) }
        return line?.dropFirst(name.count).drop { " \t:".contains($0) }
    }
}
