import Accounts
import Files
import Keyspace
import Safety
import ShardRuntime
import Storage

/// The verbs that move no bytes. Each calls `then` once, on this shard, after it has returned.
enum FileTree {
    /// The caller's own folder, which always exists.
    static func homeFolder(of who: Credential, on shard: inout Shard) -> FilePath? {
        let name = Array(shard.store.owners.name(of: who.principal.rawValue))
        return name.isEmpty ? nil : FilePath(name)
    }

    /// A camera that may only write still changes to its folder.
    static func seesFolder<Value>(_ path: FilePath, _ call: FileCall<Value>, on shard: inout Shard)
        -> Bool
    {
        [.read, .write].contains { call.admits($0, path.folderKey, isPrefix: true, on: &shard) }
    }

    static func findFile(
        _ path: FilePath, as who: Credential, on shard: inout Shard,
        then: @escaping FileReply<FileRecord>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard),
            call.require(.read, path.bytes, on: &shard)
        else { return }
        call.lookUp(path, on: &shard) { _, place in
            call.reply(
                place.file.map { .success($0) } ?? .failure(place.isFolder ? .isFolder : .notFound))
        }
    }

    static func statFile(
        _ path: FilePath, as who: Credential, on shard: inout Shard,
        then: @escaping FileReply<FileEntry>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard) else { return }
        let seesFile = call.admits(.read, path.bytes, on: &shard)
        let seesFolder = seesFolder(path, call, on: &shard)
        guard seesFolder || call.require(.read, path.bytes, on: &shard) else { return }
        let isHome = path.isRoot || path == homeFolder(of: who, on: &shard)
        call.lookUp(path, on: &shard) { _, place in
            if let file = place.file, seesFile { return call.reply(.success(file.entry)) }
            guard seesFolder, isHome || place.isFolder else { return call.fail(.notFound) }
            call.reply(.success(place.folderRecord?.entry ?? FileEntry(folder: path.name)))
        }
    }

    /// `memory` grows with the page. nil: the caller has reserved enough for `limit` entries.
    static func listFolder(
        _ path: FilePath, after: [UInt8], limit: Int, in memory: TransferMemory?,
        as who: Credential, on shard: inout Shard, then: @escaping FileReply<FolderPage>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard),
            call.require(.read, path.folderKey, isPrefix: true, on: &shard)
        else { return }
        let isKnown = path.isRoot || path == homeFolder(of: who, on: &shard) || !after.isEmpty
        let seesFile = call.admits(.read, path.bytes, on: &shard)
        let start = path.folderKey + after
        call.lookUp(path, on: &shard) { shard, place in
            guard isKnown || place.isFolder else {
                return call.fail(place.file != nil && seesFile ? .notFolder : .notFound)
            }
            fill(
                FolderPage(), of: path.folderKey, after: start, limit: limit, memory, who, call,
                on: &shard)
        }
    }

    private static func fill(
        _ page: FolderPage, of prefix: [UInt8], after: [UInt8], limit: Int,
        _ memory: TransferMemory?, _ who: Credential, _ call: FileCall<FolderPage>,
        on shard: inout Shard
    ) {
        guard shard.turn.wallMs < who.endsAtMs else { return call.fail(.signedOut) }
        let scan = FolderScan(
            table: call.table, caller: call.caller, prefix: prefix, isDeep: false, after: after)
        let next = shard.inbox.makeCallback { (shard, parts: [FolderScan.Found]) in
            var page = page
            let found = FolderScan.merge(parts)
            let taken = found.records.prefix(limit - page.entries.count)
            // The JSON of an entry is shorter than this.
            if let refusal = memory?.reserve(1024 * taken.count) { return call.fail(refusal) }
            page.entries += taken.map(\.entry)
            if page.entries.count < limit, let end = found.end {
                return fill(
                    page, of: prefix, after: end, limit: limit, memory, who, call, on: &shard)
            }
            if found.end != nil || taken.count < found.records.count {
                page.next = taken.last.map { Array($0.key[prefix.count...]) }
            }
            call.reply(.success(page))
        }
        shard.runOnAllShards(scan) { next($1) }
    }

    static func makeFolder(
        _ path: FilePath, as who: Credential, on shard: inout Shard, then: @escaping FileReply<Void>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard) else { return }
        if path.isRoot || path == homeFolder(of: who, on: &shard) { return call.fail(.exists) }
        guard call.require(.write, path.folderKey, on: &shard) else { return }
        call.lookUp(path, on: &shard) { shard, place in
            if place.isBelowFile { return call.fail(.notFolder) }
            if place.file != nil || place.isFolder { return call.fail(.exists) }
            let entry = FileEntry(folder: path.name, timeMs: shard.turn.wallMs)
            finish(call, with: FileChange(key: path.folderKey, entry: entry), on: &shard)
        }
    }

    static func removeFolder(
        _ path: FilePath, as who: Credential, on shard: inout Shard, then: @escaping FileReply<Void>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard),
            call.require(.write, path.folderKey, on: &shard)
        else {
            return
        }
        call.lookUp(path, on: &shard) { shard, place in
            if place.hasContents { return call.fail(.notEmpty) }
            guard place.isFolder else {
                return call.fail(place.file == nil ? .notFound : .notFolder)
            }
            finish(call, with: FileChange(key: path.folderKey), on: &shard)
        }
    }

    /// Also drops the caller's broken-off upload of the path.
    static func deleteFile(
        _ path: FilePath, ifMatch: [UInt8]? = nil, ifNoneMatch: [UInt8]? = nil, as who: Credential,
        on shard: inout Shard, then: @escaping FileReply<Void>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard),
            call.require(.write, path.bytes, on: &shard)
        else { return }
        let files = shard.fileStore
        let target = Upload.target(path, who, on: &shard)
        call.lookUp(path, on: &shard) { shard, place in
            guard place.file != nil else {
                let failure: FileFailure = place.isFolder ? .isFolder : .notFound
                return files.dropPartialUpload(target) { [reply = call.reply] in
                    reply($0 ? .success(()) : .failure(failure))
                }
            }
            let change = FileChange(key: path.bytes, ifMatch: ifMatch, ifNoneMatch: ifNoneMatch)
            call.apply(change, on: &shard) { _, result in
                if case .success = result { files.dropPartialUpload(target) { _ in } }
                call.reply(result.map { _ in })
            }
        }
    }

    static func setFileTime(
        _ path: FilePath, toMs timeMs: Int64, as who: Credential, on shard: inout Shard,
        then: @escaping FileReply<Void>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard),
            call.require(.write, path.bytes, on: &shard)
        else { return }
        call.lookUp(path, on: &shard) { shard, place in
            let record = place.file ?? place.folderRecord
            guard record != nil || place.isFolder else { return call.fail(.notFound) }
            var entry = record?.entry ?? FileEntry(folder: path.name)
            entry.timeMs = timeMs
            let change = FileChange(
                key: record?.key ?? path.folderKey, entry: entry,
                expiresAtMs: record?.expiresAtMs ?? 0, ifMatch: record?.tag)
            finish(call, with: change, on: &shard)
        }
    }

    private static func finish(
        _ call: FileCall<Void>, with change: FileChange, on shard: inout Shard
    ) {
        call.apply(change, on: &shard) { call.reply($1.map { _ in }) }
    }

    // MARK: Renaming

    /// Each file gets its new name before it loses the old one, so a crash leaves both, never none.
    static func renameFile(
        _ from: FilePath, to: FilePath, as who: Credential, on shard: inout Shard,
        then: @escaping FileReply<Void>
    ) {
        guard let call = FileCall.begin(as: who, then, on: &shard),
            call.require(.read, from.bytes, on: &shard),
            call.require(.write, from.bytes, on: &shard), call.require(.write, to.bytes, on: &shard)
        else { return }
        // A move into another user's folder would evade that folder's quota.
        guard from != from.home, to != to.home, from.home == to.home || call.caller.mayAdminister
        else {
            return call.fail(.forbidden("A rename stays within one user's folder"))
        }
        if to.bytes.starts(with: from.folderKey) {
            return call.fail(.forbidden("A folder cannot move into itself"))
        }
        call.lookUp(from, on: &shard) { shard, source in
            guard source.file != nil || source.isFolder else { return call.fail(.notFound) }
            if from == to { return call.reply(.success(())) }
            call.lookUp(to, on: &shard) { shard, target in
                if target.isBelowFile { return call.fail(.notFolder) }
                if target.isFolder { return call.fail(.exists) }
                if let file = source.file {
                    // To go on with an older attempt at the new name would replace this file.
                    let files = shard.fileStore
                    let partial = Upload.target(to, who, on: &shard)
                    return move(file, to: to, call, on: &shard) { _, result in
                        if case .success = result { files.dropPartialUpload(partial) { _ in } }
                        call.reply(result)
                    }
                }
                if target.file != nil { return call.fail(.exists) }
                moveFolder(from, to: to, after: [], who, call, on: &shard)
            }
        }
    }

    private static func moveFolder(
        _ from: FilePath, to: FilePath, after: [UInt8], _ who: Credential, _ call: FileCall<Void>,
        on shard: inout Shard
    ) {
        guard shard.turn.wallMs < who.endsAtMs else { return call.fail(.signedOut) }
        let scan = FolderScan(
            table: call.table, caller: call.caller, prefix: from.folderKey, isDeep: true,
            after: after
        )
        let next = shard.inbox.makeCallback { (shard, parts: [FolderScan.Found]) in
            let found = FolderScan.merge(parts)
            // So many moves share one sync, and fit one turn.
            let records = found.records.prefix(64)
            let end = records.count < found.records.count ? records.last?.key : found.end
            var (left, outcome) = (records.count + 1, Result<Void, FileFailure>.success(()))
            let count: FileReply<Void> = { shard, result in
                if case .failure = result { outcome = result }
                left -= 1
                guard left == 0 else { return }
                guard case .success = outcome, let end else { return call.reply(outcome) }
                moveFolder(from, to: to, after: end, who, call, on: &shard)
            }
            for record in records {
                let rest = record.key[from.bytes.count...].dropLast(record.entry.isFolder ? 1 : 0)
                if let path = FilePath(to.bytes + rest) {
                    move(record, to: path, call, on: &shard, then: count)
                } else {
                    count(&shard, .failure(.badPath))
                }
            }
            count(&shard, .success(()))
        }
        shard.runOnAllShards(scan) { next($1) }
    }

    private static func move(
        _ record: FileRecord, to path: FilePath, _ call: FileCall<Void>, on shard: inout Shard,
        then: @escaping FileReply<Void>
    ) {
        let copy = FileChange(
            key: record.entry.isFolder ? path.folderKey : path.bytes,
            entry: record.entry.renamed(path.name), expiresAtMs: record.expiresAtMs, needsSync: true
        )
        call.apply(copy, on: &shard) { shard, result in
            guard case .success = result else { return then(&shard, result.map { _ in }) }
            call.apply(FileChange(key: record.key, ifMatch: record.tag), on: &shard) {
                shard, result in
                switch result {
                // A newer file under the old name stays.
                case .success, .failure(.changed), .failure(.notFound): then(&shard, .success(()))
                case .failure(let failure): then(&shard, .failure(failure))
                }
            }
        }
    }
}
