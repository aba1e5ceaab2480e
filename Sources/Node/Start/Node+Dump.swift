import Accounts
import Storage
import Glibc
import Journal
import Keyspace
import Machine
public import Options
import Replication

/// `needletail import` and `needletail export`: import a Redis dump into a directory, or export one
/// from it. No node may run in the directory.
extension Node {
    public static func importDump(_ path: String, _ configuration: Configuration) -> Int32 {
        exitStatus { () throws(LoadFailure) in
            let directory = try open(configuration)
            let log = Logger(configuration)
            let outcome = try DumpImport(
                disk: FileDisk(directory: directory.fd), directory: directory.path,
                file: DumpFile(path: path, limits: dumpLimits(configuration)), log: log
            ).run()
            switch outcome {
            case .whole: return 0
            case .inPart: return leftOutCode
            case .notNew:
                throw LoadFailure(
                    "\(directory.path) holds records already, which an import would mix with its "
                        + "own; give a new --dir")
            }
        }
    }

    public static func exportDump(_ path: String, _ configuration: Configuration) -> Int32 {
        exitStatus { () throws(LoadFailure) in
            guard unsafe access(configuration.dir, F_OK) == 0 else {
                throw LoadFailure("there is no directory \(configuration.dir); give --dir")
            }
            let directory = try open(configuration)
            let log = Logger(configuration)
            let member = try system { () throws(SystemError) in
                try ClusterFile.read(configuration.dir)
            }
            if member?.hasShare == true {
                log.warn("this member has only its share of spread tables")
            }
            var settings = Keyspace.Settings(seed: 0)
            if let memory = configuration.memoryBytesMax { settings.memoryBytesMax = memory }
            let registry = TableRegistry(seed: 0)
            let loading = Loading(
                disk: FileDisk(directory: directory.fd), directory: directory.path, policy: .no,
                shardCount: 1,
                keyspace: settings, registry: registry, owners: OwnerNumbers.make(),
                contentTypes: ContentTypes(seed: 0), credentials: SharedCredentials(),
                signals: Signals.block(), log: log)
            guard let loader = unsafe try loading.readOnly().first else { return 1 }
            var tables = Tables(seed: 0)
            registry.update(&tables)
            let (written, leftOut) = unsafe try export(
                loader, tables, to: path, configuration.dumpDialect)
            log.info("exported", ("file", path), ("records", written))
            if leftOut > 0 {
                log.warn(
                    "not exported", ("records", leftOut), ("why", DumpNames.leftOut))
            }
            return leftOut == 0 ? 0 : leftOutCode
        }
    }

    /// The largest keys and values that an import accepts.
    static func dumpLimits(_ configuration: Configuration) -> RDBLimits {
        RDBLimits(
            valueBytesMax: configuration.valueBytesMax, keyBytesMax: Key.bytesMax,
            streamBytesMax: importedStreamBytesMax)
    }

    /// An import holds one stream in memory at a time.
    private static var importedStreamBytesMax: Int { 4 << 30 }

    /// The exit status if some records were left out, so that a script can notice it.
    private static var leftOutCode: Int32 { 3 }

    static func exitStatus(_ body: () throws(LoadFailure) -> Int32) -> Int32 {
        do throws(LoadFailure) {
            return try body()
        } catch {
            complain("\(error)")
            return 1
        }
    }

    private static func open(
        _ configuration: Configuration
    ) throws(LoadFailure) -> DataDirectory {
        do throws(SystemError) {
            return try DataDirectory.open(configuration.dir, nodeID: configuration.nodeID)
        } catch {
            throw LoadFailure("\(error)")
        }
    }

    private static func export(
        _ loader: ShardLoader.Place, _ tables: borrowing Tables, to path: String,
        _ dialect: RDBDialect
    ) throws(LoadFailure) -> (written: Int, leftOut: Int) {
        let nowMs = Int64(Clock.wallMs())
        do throws(SystemError) {
            let export = try unsafe DumpExport(path, dialect, libraries: loader.pointee.libraries)
            var leftOut = 0
            for number in ReservedTable.count..<TableNumber(tables.count) {
                guard let name = unsafe tables.name(number) else { continue }
                let count = unsafe loader.pointee.keyspace.count(of: number)
                let isShared = tables[number].space == .shared
                guard count > 0 else { continue }
                guard isShared, let database = unsafe DumpNames.database(of: Array(name)) else {
                    leftOut += count
                    continue
                }
                export.select(database, records: count)
                let all = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
                var page = unsafe loader.pointee.keyspace.list(
                    number, prefix: all, after: all, steps: .max)
                while let record = unsafe loader.pointee.keyspace.next(&page, at: nowMs) {
                    try unsafe export.add(record, in: &loader.pointee.keyspace)
                }
            }
            try export.end()
            return (export.written, leftOut)
        } catch {
            throw LoadFailure("\(error)")
        }
    }
}
