import Journal
import Keyspace
import Simulation

/// One shard's journal: encoding, framing, and replay.
func measureJournal(_ count: Int) {
    let disk = SimulatedDisk(seed: 1)
    let epoch = Epoch(node: node, number: 1, salt: 3, shards: 1)
    // A single segment of everything, so that it is the writer that is measured.
    let sizes = JournalWriter.Sizes(
        firstBytes: count * 460 + (1 << 20), bytesMax: 1 << 40, growthBytes: 1 << 20)
    let wish = JournalWriter.firstSegmentRequest(epoch, shard: 0, sizes: sizes)
    guard let first = try? wish.createSegment(on: disk) else { return }
    var log = JournalWriter(first, sizes: sizes)
    let key = SampleText.key(5)
    let value = SampleText.value(5, bytes: valueBytes)
    key.withUnsafeBytes { key in
        value.withUnsafeBytes { value in
            for turn in [1, 16, 256] {
                var appending = 0.0
                var own = 0
                let before = log.bytesWritten
                let rounds = count / 3 / turn
                for round in 0..<rounds {
                    let from = now()
                    for index in 0..<turn {
                        let record = record(round * turn + index, key, value)
                        _ = log.checkSpace(for: record.encodedBytes)
                        log.append(record)
                        own += key.count + value.count
                    }
                    let write = log.pendingWrite()
                    appending += now() - from
                    if let write { try? disk.write(write.file, at: write.offset, write.bytes) }
                    log.didWrite()
                }
                let records = Double(rounds * turn)
                print(
                    "log: \(turn) records a turn: \(rounded(appending / records * 1e9)) ns and",
                    "\(rounded(Double(Int(log.bytesWritten - before) - own) / records)) bytes",
                    "a record beyond key and value")
            }
        }
    }
    let manifest = Recovery.none.makeManifest([], beginning: epoch)
    try? manifest.write(to: disk)
    guard let recovery = try? Recovery.open(disk) else { return print("log: cannot be opened") }
    let from = now()
    guard let verdicts = try? recovery.scanAndValidateJournals(disk) else {
        return print("log: damaged")
    }
    let examined = now()
    var found = 0
    try? recovery.readRecords(disk, for: 0, of: 1, verdicts: verdicts) {
        found += $0.value.count / 348
    }
    let read = now()
    print(
        "log: replay of \(found) records: examined at",
        "\(rounded(Double(found) / (examined - from) / 1e6, 2)) M/s, read at",
        "\(rounded(Double(found) / (read - examined) / 1e6, 2)) M/s, together",
        "\(rounded(Double(found) / (read - from) / 1e6, 2)) M/s on one core")
}

/// A snapshot of word-like records, by one worker, read by one shard.
func measureSnapshot(_ count: Int) {
    let disk = SimulatedDisk(seed: 1)
    let epoch = Epoch(node: node, number: 1, salt: 3, shards: 1)
    let header = SnapshotHeader(epoch: epoch, number: 1, starts: [0])
    guard let file = try? SnapshotFile(disk, header) else { return }
    let rows = SnapshotRows(shard: 0)
    var adding = 0.0
    var packing = 0.0
    for number in 0..<count {
        let key = SampleText.key(number)
        let value = SampleText.value(number, bytes: valueBytes)
        let from = now()
        key.withUnsafeBytes { key in
            value.withUnsafeBytes { value in rows.add(record(number, key, value)) }
        }
        let added = now()
        adding += added - from
        if rows.isFull {
            try? file.writeBlock(rows)
            packing += now() - added
        }
    }
    try? file.writeBlock(rows)
    try? file.finish(ends: [0])
    try? file.publish()
    var manifest = Recovery.none.makeManifest([], beginning: epoch)
    manifest = manifest.afterSnapshot(header, firstSegments: [1])
    try? manifest.write(to: disk)
    if let first = try? JournalWriter.firstSegmentRequest(epoch, shard: 0).createSegment(on: disk) {
        disk.close(first.file)
    }
    guard let recovery = try? Recovery.open(disk),
        let verdicts = try? recovery.scanAndValidateJournals(disk)
    else { return print("snapshot: cannot be opened") }
    var found = 0
    let from = now()
    try? recovery.readRecords(disk, for: 0, of: 1, verdicts: verdicts) {
        found += $0.value.count / 348
    }
    let took = now() - from
    print(
        "snapshot: \(found) of \(count) records of 10 + \(valueBytes) bytes in",
        "\(rounded(Double(file.bytes) / 1e6, 2)) MB;",
        "rows \(rounded(adding / Double(count) * 1e9)) ns a record,",
        "packed in \(rounded(packing * 1e3)) ms, read in \(rounded(took * 1e3)) ms on one core")
}
