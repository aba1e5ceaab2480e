import Keyspace
public import Storage

/// The metrics that INFO shows for a database.
public struct DatabaseMetrics {
    var database: Int
    var keys: Int
    /// Keys with an expiry, and the sum of their expiry times in seconds since 1970.
    var expiring: Int
    var endsS: Int64

    /// 0 if nothing expires, as in Redis.
    func meanTTLMs(at nowMs: Int64) -> Int64 {
        guard expiring > 0 else { return 0 }
        return max(0, endsS / Int64(expiring) * 1000 - nowMs)
    }

    /// One shard's metrics for each database that is not empty there.
    public static func all(in store: inout Store) -> [DatabaseMetrics] {
        var all: [DatabaseMetrics] = []
        for database in 0..<Int64(RESPDatabases.count) {
            guard let table = store.tables.number(ofDatabase: database) else { continue }
            let keys = store.keyspace.recordCount(of: table)
            guard keys > 0 else { continue }
            let ends = store.keyspace.expiryTotals(of: table)
            all.append(
                DatabaseMetrics(
                    database: Int(database), keys: keys, expiring: ends.count,
                    endsS: ends.secondsSum))
        }
        return all
    }

    /// The form in which shards send metrics to each other: a line for each database.
    public static func encode(_ all: [DatabaseMetrics]) -> String {
        all.map { "\($0.database) \($0.keys) \($0.expiring) \($0.endsS)\n" }.joined()
    }

    /// Adds up the metrics of several shards.
    public static func sum(_ texts: [[UInt8]]) -> [DatabaseMetrics] {
        var all: [DatabaseMetrics] = []
        for text in texts {
            for line in String(decoding: text, as: UTF8.self).split(separator: "\n") {
                let fields = line.split(separator: " ").compactMap { Int64($0) }
                guard fields.count == 4 else { continue }
                let one = DatabaseMetrics(
                    database: Int(fields[0]), keys: Int(fields[1]), expiring: Int(fields[2]),
                    endsS: fields[3])
                if let index = all.firstIndex(where: { $0.database == one.database }) {
                    all[index].keys += one.keys
                    all[index].expiring += one.expiring
                    all[index].endsS &+= one.endsS
                } else {
                    all.append(one)
                }
            }
        }
        return all.sorted { $0.database < $1.database }
    }
}
