import Glibc
import Machine

/// The server's resource usage at one moment, read from its process and its control group.
struct ServerStats: Equatable {
    /// Resident memory of the process, and its peak.
    var rss: UInt64?
    var rssMax: UInt64?
    /// The process's private resident memory, without code and other pages mapped from files.
    var ownMemory: UInt64?
    /// Processor time of the process, or of the group.
    var userNs: UInt64?
    var systemNs: UInt64?
    /// The control group's memory including kernel memory, and its kernel memory alone.
    var groupMemory: UInt64?
    var groupKernelMemory: UInt64?
    /// All memory that counts towards the group's limit. The metric of cgroup v2 includes socket
    /// buffers; v1 reports them separately.
    var groupCharge: UInt64? { groupMemory.map { $0 + (groupSocketMemory ?? 0) } }
    private(set) var groupSocketMemory: UInt64?
    /// The kernel's tables and TCP's buffers on the whole machine, for servers without a group.
    var machineKernelMemory: UInt64?

    private static let pageBytes: UInt64 = 4096

    static func read(pid: Int?, cgroup: String?) -> ServerStats {
        var stats = ServerStats()
        if let pid { stats.readProcess(pid) }
        if let group = cgroup ?? pid.flatMap({ memoryCgroup(ofProcess: $0) }) {
            stats.readCgroup(group, withTime: pid == nil)
        }
        stats.machineKernelMemory = kernelMemory(
            meminfo: FileBytes.readText("/proc/meminfo") ?? "",
            sockstat: FileBytes.readText("/proc/net/sockstat") ?? "")
        return stats
    }

    private mutating func readProcess(_ pid: Int) {
        if let status = FileBytes.readText("/proc/\(pid)/status") {
            rss = Self.bytes(ofKilobyteField: "VmRSS:", in: status)
            rssMax = Self.bytes(ofKilobyteField: "VmHWM:", in: status)
            if let own = Self.bytes(ofKilobyteField: "RssAnon:", in: status) {
                ownMemory = own + (Self.bytes(ofKilobyteField: "RssShmem:", in: status) ?? 0)
            }
        }
        // The process name in parentheses may contain any character, so parsing begins after it.
        guard let stat = FileBytes.readText("/proc/\(pid)/stat"), let end = stat.lastIndex(of: ")")
        else { return }
        let fields = stat[stat.index(after: end)...].split(separator: " ")
        let perTick = 1_000_000_000 / UInt64(max(sysconf(Int32(_SC_CLK_TCK)), 1))
        guard fields.count > 12, let user = UInt64(fields[11]), let system = UInt64(fields[12])
        else { return }
        userNs = user * perTick
        systemNs = system * perTick
    }

    private mutating func readCgroup(_ group: String, withTime: Bool) {
        let path = group.hasPrefix("/") ? group : "/" + group
        func readNumber(_ file: String) -> UInt64? {
            FileBytes.readText(file).flatMap { text in UInt64(text.prefix { $0.isNumber }) }
        }
        let second = "/sys/fs/cgroup\(path)"
        if let current = readNumber("\(second)/memory.current") {
            groupMemory = current
            if let stat = FileBytes.readText("\(second)/memory.stat") {
                let parts = ["kernel ", "sock "].compactMap { Self.field($0, in: stat) }
                groupKernelMemory = parts.compactMap { UInt64($0) }.reduce(0, +)
            }
            if withTime, let stat = FileBytes.readText("\(second)/cpu.stat") {
                userNs = Self.field("user_usec", in: stat).flatMap { UInt64($0) }.map { $0 * 1000 }
                systemNs = Self.field("system_usec", in: stat).flatMap { UInt64($0) }.map {
                    $0 * 1000
                }
            }
            return
        }
        let first = "/sys/fs/cgroup/memory\(path)"
        groupMemory = readNumber("\(first)/memory.usage_in_bytes")
        if let kernel = readNumber("\(first)/memory.kmem.usage_in_bytes") {
            groupSocketMemory = readNumber("\(first)/memory.kmem.tcp.usage_in_bytes")
            groupKernelMemory = kernel + (groupSocketMemory ?? 0)
        }
        if withTime {
            let time = "/sys/fs/cgroup/cpuacct\(path)"
            userNs = readNumber("\(time)/cpuacct.usage_user")
            systemNs = readNumber("\(time)/cpuacct.usage_sys")
        }
    }

    /// The process's group, unless it is the root, which says nothing about one server.
    private static func memoryCgroup(ofProcess pid: Int) -> String? {
        guard let groups = FileBytes.readText("/proc/\(pid)/cgroup") else { return nil }
        for line in groups.split(separator: "\n") {
            let fields = line.split(separator: ":", maxSplits: 2, omittingEmptySubsequences: false)
            guard fields.count == 3, fields[2] != "/" else { continue }
            let controllers = fields[1].split(separator: ",")
            if fields[0] == "0" || controllers.contains("memory") { return String(fields[2]) }
        }
        return nil
    }

    static func kernelMemory(meminfo: String, sockstat: String) -> UInt64? {
        guard let slab = bytes(ofKilobyteField: "Slab:", in: meminfo) else { return nil }
        // "TCP: inuse 5 orphan 0 tw 0 alloc 6 mem 2", in pages.
        var pages: UInt64 = 0
        for line in sockstat.split(separator: "\n") where line.hasPrefix("TCP:") {
            let fields = line.split(separator: " ")
            if let index = fields.firstIndex(of: "mem"), index + 1 < fields.count {
                pages = UInt64(fields[index + 1]) ?? 0
            }
        }
        return slab + pages * pageBytes
    }

    private static func bytes(ofKilobyteField name: String, in text: String) -> UInt64? {
        field(name, in: text).flatMap { UInt64($0) }.map { $0 * 1024 }
    }

    private static func field(_ name: String, in text: String) -> Substring? {
        for line in text.split(separator: "\n") where line.hasPrefix(name) {
            return line.dropFirst(name.count).split { $0 == " " || $0 == "\t" }.first
        }
        return nil
    }
}
