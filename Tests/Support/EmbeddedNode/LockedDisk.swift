import Journal
import Machine
import Simulation

/// Lets the threads that load a node's files share its `SimulatedDisk`.
final class LockedDisk: Disk {
    private let disk: Guarded<SimulatedDisk>

    init(_ disk: SimulatedDisk) { self.disk = Guarded(disk) }

    private func locked<Value>(_ body: (SimulatedDisk) throws(DiskFailure) -> Value)
        throws(DiskFailure) -> Value
    {
        try disk.withLock { disk throws(DiskFailure) in try body(disk) }
    }

    func list(_ directory: String) throws(DiskFailure) -> [String] {
        try locked { disk throws(DiskFailure) in try disk.list(directory) }
    }

    func open(_ path: String, forWriting: Bool) throws(DiskFailure) -> DiskFile {
        try locked { disk throws(DiskFailure) in try disk.open(path, forWriting: forWriting) }
    }

    func create(_ path: String) throws(DiskFailure) -> DiskFile {
        try locked { disk throws(DiskFailure) in try disk.create(path) }
    }

    func close(_ file: DiskFile) { disk.withLock { $0.close(file) } }

    func size(_ file: DiskFile) throws(DiskFailure) -> Int {
        try locked { disk throws(DiskFailure) in try disk.size(file) }
    }

    func read(_ file: DiskFile, at offset: Int, into buffer: UnsafeMutableRawBufferPointer)
        throws(DiskFailure) -> Int
    {
        try locked { disk throws(DiskFailure) in try disk.read(file, at: offset, into: buffer) }
    }

    func write(_ file: DiskFile, at offset: Int, _ bytes: UnsafeRawBufferPointer)
        throws(DiskFailure)
    {
        try locked { disk throws(DiskFailure) in try disk.write(file, at: offset, bytes) }
    }

    func allocate(_ file: DiskFile, bytes: Int) throws(DiskFailure) {
        try locked { disk throws(DiskFailure) in try disk.allocate(file, bytes: bytes) }
    }

    func truncate(_ file: DiskFile, bytes: Int) throws(DiskFailure) {
        try locked { disk throws(DiskFailure) in try disk.truncate(file, bytes: bytes) }
    }

    func sync(_ file: DiskFile) throws(DiskFailure) {
        try locked { disk throws(DiskFailure) in try disk.sync(file) }
    }

    func rename(_ path: String, to other: String) throws(DiskFailure) {
        try locked { disk throws(DiskFailure) in try disk.rename(path, to: other) }
    }

    func remove(_ path: String) throws(DiskFailure) {
        try locked { disk throws(DiskFailure) in try disk.remove(path) }
    }

    func makeDirectory(_ path: String) throws(DiskFailure) {
        try locked { disk throws(DiskFailure) in try disk.makeDirectory(path) }
    }

    func syncDirectory(_ path: String) throws(DiskFailure) {
        try locked { disk throws(DiskFailure) in try disk.syncDirectory(path) }
    }
}
