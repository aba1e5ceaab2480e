import Accounts
import Files
import Keyspace
import Safety
import ShardRuntime
import Storage

/// The operations that move no bytes. Each calls `then` once, on this shard, after it has returned.
enum FileTree {
    /// The caller's own folder, which always exists.
    static func homeFolder(of credential: Credential, on shard: inout Shard) -> FilePath? {
        let name = Array(shard.store.owners.name(of: credential.principal.rawValue))
        return name.isEmpty ? nil : FilePath(name)
    }

    /// A camera that may only write still changes to its folder.
    static func maySeeFolder<Value>(_ path: FilePath, call: FileCall<Value>, on shard: inout Shard)
        -> Bool
    {
        [.read, .write].contains {
            call.hasAccess($0, to: path.folderKey, isPrefix: true, on: &shard)
        }
    }

    static func findFile(
        _ path: FilePath, as credential: Credential, on shard: inout Shard,
        then: @escaping FileCompletion<FileRecord>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard),
            call.requireAccess(.read, to: path.bytes, on: &shard)
        else { return }
        call.lookUp(path, on: &shard) { _, info in
            call.reply(
                info.file.map { .success($0) } ?? .failure(info.isFolder ? .isFolder : .notFound))
        }
    }

    static func statFile(
        _ path: FilePath, as credential: Credential, on shard: inout Shard,
        then: @escaping FileCompletion<FileEntry>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard) else { return }
        let maySeeFile = call.hasAccess(.read, to: path.bytes, on: &shard)
        let maySeeFolder = maySeeFolder(path, call: call, on: &shard)
        guard maySeeFolder || call.requireAccess(.read, to: path.bytes, on: &shard) else { return }
        let isHome = path.isRoot || path == homeFolder(of: credential, on: &shard)
        call.lookUp(path, on: &shard) { _, info in
            if let file = info.file, maySeeFile { return call.reply(.success(file.entry)) }
            guard maySeeFolder, isHome || info.isFolder else { return call.fail(.notFound) }
            call.reply(.success(info.folderRecord?.entry ?? FileEntry(folder: path.name)))
        }
    }

    /// `memory` grows with the page. nil: the caller has reserved enough for `limit` entries.
    static func listFolder(
        _ path: FilePath, after: [UInt8], limit: Int, in memory: TransferMemory?,
        as credential: Credential, on shard: inout Shard, then: @escaping FileCompletion<FolderPage>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard),
            call.requireAccess(.read, to: path.folderKey, isPrefix: true, on: &shard)
        else { return }
        let isKnown =
            path.isRoot || path == homeFolder(of: credential, on: &shard) || !after.isEmpty
        let maySeeFile = call.hasAccess(.read, to: path.bytes, on: &shard)
        let start = path.folderKey + after
        call.lookUp(path, on: &shard) { shard, info in
            guard isKnown || info.isFolder else {
                return call.fail(info.file != nil && maySeeFile ? .notFolder : .notFound)
            }
            fillPage(
                FolderPage(), of: path.folderKey, after: start, limit: limit, memory: memory,
                as: credential, call: call, on: &shard)
        }
    }

    private static func fillPage(
        _ page: FolderPage, of prefix: [UInt8], after: [UInt8], limit: Int,
        memory: TransferMemory?, as credential: Credential, call: FileCall<FolderPage>,
        on shard: inout Shard
    ) {
        guard shard.turn.wallMs < credential.endsAtMs else { return call.fail(.signedOut) }
        let scan = FolderScan(
            table: call.table, caller: call.caller, prefix: prefix, isDeep: false, after: after)
        let next = shard.inbox.makeCallback { (shard, parts: [FolderScan.Found]) in
            var page = page
            let found = FolderScan.merge(parts)
            let records = found.records.prefix(limit - page.entries.count)
            // The JSON of an entry is shorter than this.
            if let refusal = memory?.reserveOrRefuse(1024 * records.count) {
                return call.fail(refusal)
            }
            page.entries += records.map(\.entry)
            if page.entries.count < limit, let end = found.end {
                return fillPage(
                    page, of: prefix, after: end, limit: limit, memory: memory, as: credential,
                    call: call, on: &shard)
            }
            if found.end != nil || records.count < found.records.count {
                page.next = records.last.map { Array($0.key[prefix.count...]) }
            }
            call.reply(.success(page))
        }
        shard.runOnAllShards(scan) { next($1) }
    }

    static func makeFolder(
        _ path: FilePath, as credential: Credential, on shard: inout Shard,
        then: @escaping FileCompletion<Void>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard) else { return }
        if path.isRoot || path == homeFolder(of: credential, on: &shard) {
            return call.fail(.exists)
        }
        guard call.requireAccess(.write, to: path.folderKey, on: &shard) else { return }
        call.lookUp(path, on: &shard) { shard, info in
            if info.isBelowFile { return call.fail(.notFolder) }
            if info.file != nil || info.isFolder { return call.fail(.exists) }
            let entry = FileEntry(folder: path.name, timeMs: shard.turn.wallMs)
            applyAndFinish(call, with: FileChange(key: path.folderKey, entry: entry), on: &shard)
        }
    }

    static func removeFolder(
        _ path: FilePath, as credential: Credential, on shard: inout Shard,
        then: @escaping FileCompletion<Void>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard),
            call.requireAccess(.write, to: path.folderKey, on: &shard)
        else {
            return
        }
        call.lookUp(path, on: &shard) { shard, info in
            if info.hasContents { return call.fail(.notEmpty) }
            guard info.isFolder else {
                return call.fail(info.file == nil ? .notFound : .notFolder)
            }
            applyAndFinish(call, with: FileChange(key: path.folderKey), on: &shard)
        }
    }

    /// Also drops the caller's broken-off upload of the path.
    static func deleteFile(
        _ path: FilePath, ifMatch: [UInt8]? = nil, ifNoneMatch: [UInt8]? = nil,
        as credential: Credential, on shard: inout Shard, then: @escaping FileCompletion<Void>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard),
            call.requireAccess(.write, to: path.bytes, on: &shard)
        else { return }
        let files = shard.fileStore
        let target = Upload.target(for: path, as: credential, on: &shard)
        call.lookUp(path, on: &shard) { shard, info in
            guard info.file != nil else {
                let failure: FileFailure = info.isFolder ? .isFolder : .notFound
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
        _ path: FilePath, toMs timeMs: Int64, as credential: Credential, on shard: inout Shard,
        then: @escaping FileCompletion<Void>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard),
            call.requireAccess(.write, to: path.bytes, on: &shard)
        else { return }
        call.lookUp(path, on: &shard) { shard, info in
            let record = info.file ?? info.folderRecord
            guard record != nil || info.isFolder else { return call.fail(.notFound) }
            var entry = record?.entry ?? FileEntry(folder: path.name)
            entry.timeMs = timeMs
            let change = FileChange(
                key: record?.key ?? path.folderKey, entry: entry,
                expiresAtMs: record?.expiresAtMs ?? 0, ifMatch: record?.tag)
            applyAndFinish(call, with: change, on: &shard)
        }
    }

    private static func applyAndFinish(
        _ call: FileCall<Void>, with change: FileChange, on shard: inout Shard
    ) {
        call.apply(change, on: &shard) { call.reply($1.map { _ in }) }
    }

    // MARK: Renaming

    /// Each file gets its new name before it loses the old one, so a crash leaves both, never none.
    static func renameFile(
        _ from: FilePath, to: FilePath, as credential: Credential, on shard: inout Shard,
        then: @escaping FileCompletion<Void>
    ) {
        guard let call = FileCall.begin(as: credential, then: then, on: &shard),
            call.requireAccess(.read, to: from.bytes, on: &shard),
            call.requireAccess(.write, to: from.bytes, on: &shard),
            call.requireAccess(.write, to: to.bytes, on: &shard)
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
                    // To resume an older attempt at the new name would replace this file.
                    let files = shard.fileStore
                    let partial = Upload.target(for: to, as: credential, on: &shard)
                    return moveRecord(file, to: to, call: call, on: &shard) { _, result in
                        if case .success = result { files.dropPartialUpload(partial) { _ in } }
                        call.reply(result)
                    }
                }
                if target.file != nil { return call.fail(.exists) }
                moveFolder(from, to: to, after: [], as: credential, call: call, on: &shard)
            }
        }
    }

    private static func moveFolder(
        _ from: FilePath, to: FilePath, after: [UInt8], as credential: Credential,
        call: FileCall<Void>, on shard: inout Shard
    ) {
        guard shard.turn.wallMs < credential.endsAtMs else { return call.fail(.signedOut) }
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
            let count: FileCompletion<Void> = { shard, result in
                if case .failure = result { outcome = result }
                left -= 1
                guard left == 0 else { return }
                guard case .success = outcome, let end else { return call.reply(outcome) }
                moveFolder(from, to: to, after: end, as: credential, call: call, on: &shard)
            }
            for record in records {
                let rest = record.key[from.bytes.count...].dropLast(record.entry.isFolder ? 1 : 0)
                if let path = FilePath(to.bytes + rest) {
                    moveRecord(record, to: path, call: call, on: &shard, then: count)
                } else {
                    count(&shard, .failure(.badPath))
                }
            }
            count(&shard, .success(()))
        }
        shard.runOnAllShards(scan) { next($1) }
    }

    private static func moveRecord(
        _ record: FileRecord, to path: FilePath, call: FileCall<Void>, on shard: inout Shard,
        then: @escaping FileCompletion<Void>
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
