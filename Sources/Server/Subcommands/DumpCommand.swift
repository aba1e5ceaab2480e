import Glibc
import HTTPAPI
import Journal
import Keyspace
public import Machine
public import Options
import Replication
import Storage

/// `needletail import` and `needletail export`: import a Redis dump into a directory, or export one
/// from it. No node may run in the directory.
public enum DumpCommand {
    public static func importDump(from path: String, configuration: Configuration, log: Logger)
        throws -> Int32
    {
        if (try? FileBytes.read(path, bytesMax: 1))?.first == UInt8(ascii: "{") {
            throw LoadFailure(
                "\(path) is JSON, and no RDB file. To import notifications, name their table: "
                    + "needletail import --table inbox \(path)")
        }
        let directory = try DataDirectory.open(configuration.dir, nodeID: configuration.nodeID)
        let outcome = try DumpImport(
            disk: directory.disk, directory: directory.path,
            file: DumpFile(path: path, valueBytesMax: configuration.valueBytesMax), log: log
        ).run()
        switch outcome {
        case .whole: return 0
        case .partial: return leftOutCode
        case .notNew:
            throw LoadFailure(
                "\(directory.path) already contains records; import into a new --dir")
        }
    }

    public static func exportDump(to path: String, configuration: Configuration, log: Logger)
        throws -> Int32
    {
        guard unsafe access(configuration.dir, F_OK) == 0 else {
            throw LoadFailure("there is no directory \(configuration.dir); give --dir")
        }
        let directory = try DataDirectory.open(configuration.dir, nodeID: configuration.nodeID)
        let member = try ClusterFile.read(in: configuration.dir)
        if member?.hasOnlyPart == true {
            log.warn("this node has only its part of spread tables")
        }
        var settings = Keyspace.Settings(seed: 0)
        if let memory = configuration.memoryBytesMax { settings.memoryBytesMax = memory }
        var loading = Loading(
            directory.disk, in: directory.path, keyspace: settings,
            parseSettings: TableSettingsBody.readStored, log: log)
        loading.signals = Signals.block()
        guard let loader = try loading.loadReadOnly().first else { return 1 }
        var tables = Tables(seed: 0)
        loading.registry.refreshCopy(&tables)
        let (written, leftOut) = try exportRecords(
            loader, tables: tables, to: path, dialect: configuration.dumpDialect)
        log.info("exported", ("file", path), ("records", written))
        if leftOut > 0 {
            log.warn(
                "not exported", ("records", leftOut), ("why", DumpNames.leftOut))
        }
        return leftOut == 0 ? 0 : leftOutCode
    }

    /// The exit status if some records were left out, so that a script can notice it.
    private static let leftOutCode: Int32 = 3

    private static func exportRecords(
        _ loader: MoveBox<ShardLoader>, tables: borrowing Tables, to path: String,
        dialect: RDBDialect
    ) throws -> (written: Int, leftOut: Int) {
        let nowMs = Int64(Clock.wallMs())
        let export = try DumpExport(path, dialect, libraries: loader.value.found.libraries)
        var leftOut = 0
        for number in ReservedTable.count..<TableNumber(tables.count) {
            guard let name = unsafe tables.name(of: number) else { continue }
            let count = loader.value.keyspace.recordCount(of: number)
            let isShared = tables[number].space == .shared
            guard count > 0 else { continue }
            guard isShared, let database = unsafe DumpNames.database(of: Array(name)) else {
                leftOut += count
                continue
            }
            export.selectDatabase(database, records: count)
            let all = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
            var page = unsafe loader.value.keyspace.beginListing(
                number, prefix: all.bytes, after: all.bytes, steps: .max)
            while let record = unsafe loader.value.keyspace.nextRecord(&page, at: nowMs) {
                try unsafe export.add(record, in: &loader.value.keyspace)
            }
        }
        try export.finish()
        return (export.written, leftOut)
    }
}
