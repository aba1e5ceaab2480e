import CMachine

/// How much memory this process may really use.
public enum Memory {
    /// Bytes: the machine's memory or the cgroup's limit, whichever is less; nil where neither can
    /// be found out.
    public static func availableBytes() -> Int? { availableBytes(read: FileBytes.readText) }

    /// Bytes that the process has in memory, apart from its code and other files.
    public static func residentBytes() -> Int? {
        let bytes = machine_resident_bytes()
        return bytes < 0 ? nil : bytes
    }

    /// Bytes that are allocated and not freed. In a fragmented heap this takes milliseconds.
    public static func heapBytesInUse() -> Int { machine_heap_in_use() }

    /// Returns the heap's completely free pages to the kernel.
    public static func trimHeap() { machine_trim_heap() }

    /// Makes the allocator return large blocks to the kernel as soon as they are freed. A limit on
    /// allocated bytes then also limits resident memory.
    public static func releaseLargeBlocksOnFree() { machine_return_long_blocks() }

    static func availableBytes(read: (String) -> String?) -> Int? {
        let machine = read("/proc/meminfo").flatMap(parseMemTotal)
        let group = ControlGroup.limits(
            of: "memory", read: read,
            version2: { read("\($0)/memory.max").flatMap(parseLimit) },
            version1: { read("\($0)/memory.limit_in_bytes").flatMap(parseLimit) }
        ).min()
        guard let machine, let group else { return machine ?? group }
        return min(machine, group)
    }

    /// `MemTotal:       2097152 kB`, the first line of /proc/meminfo.
    static func parseMemTotal(_ text: String) -> Int? {
        let fields = text.prefix { $0 != "\n" }.split(separator: " ")
        guard fields.count == 3, fields[0] == "MemTotal:", fields[2] == "kB",
            let number = Int(fields[1])
        else { return nil }
        return number << 10
    }

    /// A number of bytes. Version 2 writes `max` for no limit, version 1 a number near 2^63.
    static func parseLimit(_ text: String) -> Int? {
        guard let bytes = Int(text.filter { $0 != "\n" }), bytes > 0, bytes < unlimited else {
            return nil
        }
        return bytes
    }

    /// More than any machine has.
    private static let unlimited = 1 << 60
}
