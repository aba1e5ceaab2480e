import Accounts
import Files
import Keyspace
import Safety
import ShardRuntime
import Storage

// The operations that move no bytes. Each replies once, on this shard, after it has returned.

extension FileCall<FileRecord> {
    func findFile(_ path: FilePath, on shard: inout Shard) {
        guard requireAccess(.read, to: path.bytes, in: &shard.store) else { return }
        lookUp(path, on: &shard) { _, info in
            reply(info.file.map { .success($0) } ?? .failure(info.isFolder ? .isFolder : .notFound))
        }
    }
}

extension FileCall<FileEntry> {
    func statFile(_ path: FilePath, on shard: inout Shard) {
        let maySeeFile = hasAccess(.read, to: path.bytes, in: &shard.store)
        let maySeeFolder = maySeeFolder(path, in: &shard.store)
        guard maySeeFolder || requireAccess(.read, to: path.bytes, in: &shard.store) else { return }
        lookUp(path, on: &shard) { _, info in
            if let file = info.file, maySeeFile { return reply(.success(file.entry)) }
            guard maySeeFolder, alwaysExists(path) || info.isFolder else { return fail(.notFound) }
            reply(.success(info.folderRecord?.entry ?? FileEntry(folder: path.name)))
        }
    }
}

extension FileCall<Int?> {
    /// The length of the caller's broken-off upload of a path.
    func fetchPartialSize(_ path: FilePath, on shard: inout Shard) {
        guard hasAccess(.write, to: path.bytes, in: &shard.store) else {
            return reply(.success(nil))
        }
        shard.fileStore.queryPartialUploadSize(uploadTarget(at: path), then: reply)
    }
}

extension FileCall<FolderPage> {
    /// `memory` grows with the page. nil: the caller has reserved enough for `limit` entries.
    func listFolder(
        _ path: FilePath, after: [UInt8], limit: Int, in memory: TransferMemory?,
        on shard: inout Shard
    ) {
        guard requireAccess(.read, to: path.folderKey, isPrefix: true, in: &shard.store) else {
            return
        }
        let maySeeFile = hasAccess(.read, to: path.bytes, in: &shard.store)
        lookUp(path, on: &shard) { shard, info in
            guard alwaysExists(path) || !after.isEmpty || info.isFolder else {
                return fail(info.file != nil && maySeeFile ? .notFolder : .notFound)
            }
            fill(
                FolderPage(), of: path.folderKey, after: path.folderKey + after, limit: limit,
                memory: memory, on: &shard)
        }
    }

    private func fill(
        _ page: FolderPage, of prefix: [UInt8], after: [UInt8], limit: Int, memory: TransferMemory?,
        on shard: inout Shard
    ) {
        let scan = FolderScan(
            table: table, caller: caller, prefix: prefix, isDeep: false, after: after)
        run(scan, on: &shard) { shard, found in
            var page = page
            let records = found.records.prefix(limit - page.entries.count)
            // The JSON of an entry is shorter than this.
            if let refusal = memory?.reserveOrRefuse(1024 * records.count) { return fail(refusal) }
            page.entries += records.map(\.entry)
            if page.entries.count < limit, let end = found.end {
                return fill(page, of: prefix, after: end, limit: limit, memory: memory, on: &shard)
            }
            if found.end != nil || records.count < found.records.count {
                page.next = records.last.map { Array($0.key[prefix.count...]) }
            }
            reply(.success(page))
        }
    }
}

extension FileCall<Void> {
    func makeFolder(_ path: FilePath, on shard: inout Shard) {
        if alwaysExists(path) { return fail(.exists) }
        guard requireAccess(.write, to: path.folderKey, in: &shard.store) else { return }
        lookUp(path, on: &shard) { shard, info in
            if info.isBelowFile { return fail(.notFolder) }
            if info.file != nil || info.isFolder { return fail(.exists) }
            let entry = FileEntry(folder: path.name, timeMs: shard.turn.wallMs)
            finish(with: FileChange(key: path.folderKey, entry: entry), on: &shard)
        }
    }

    func removeFolder(_ path: FilePath, on shard: inout Shard) {
        guard requireAccess(.write, to: path.folderKey, in: &shard.store) else { return }
        lookUp(path, on: &shard) { shard, info in
            if info.hasContents { return fail(.notEmpty) }
            guard info.isFolder else { return fail(info.file == nil ? .notFound : .notFolder) }
            finish(with: FileChange(key: path.folderKey), on: &shard)
        }
    }

    /// Also drops the caller's broken-off upload of the path.
    func deleteFile(
        _ path: FilePath, ifMatch: [UInt8]? = nil, ifNoneMatch: [UInt8]? = nil,
        on shard: inout Shard
    ) {
        guard requireAccess(.write, to: path.bytes, in: &shard.store) else { return }
        let files = shard.fileStore
        let target = uploadTarget(at: path)
        lookUp(path, on: &shard) { shard, info in
            guard info.file != nil else {
                let failure: FileFailure = info.isFolder ? .isFolder : .notFound
                return files.dropPartialUpload(target) { [reply] in
                    reply($0 ? .success(()) : .failure(failure))
                }
            }
            let change = FileChange(key: path.bytes, ifMatch: ifMatch, ifNoneMatch: ifNoneMatch)
            apply(change, on: &shard) { _, result in
                if case .success = result { files.dropPartialUpload(target) { _ in } }
                reply(result.map { _ in })
            }
        }
    }

    func setFileTime(_ path: FilePath, toMs timeMs: Int64, on shard: inout Shard) {
        guard requireAccess(.write, to: path.bytes, in: &shard.store) else { return }
        lookUp(path, on: &shard) { shard, info in
            let record = info.file ?? info.folderRecord
            guard record != nil || info.isFolder else { return fail(.notFound) }
            var entry = record?.entry ?? FileEntry(folder: path.name)
            entry.timeMs = timeMs
            let change = FileChange(
                key: record?.key ?? path.folderKey, entry: entry,
                expiresAtMs: record?.expiresAtMs ?? 0, ifMatch: record?.tag)
            finish(with: change, on: &shard)
        }
    }

    private func finish(with change: FileChange, on shard: inout Shard) {
        apply(change, on: &shard) { reply($1.map { _ in }) }
    }

    // MARK: Renaming

    /// Each file gets its new name before it loses the old one, so a crash leaves both, never none.
    func renameFile(_ from: FilePath, to: FilePath, on shard: inout Shard) {
        guard requireAccess(.read, to: from.bytes, in: &shard.store),
            requireAccess(.write, to: from.bytes, in: &shard.store),
            requireAccess(.write, to: to.bytes, in: &shard.store)
        else { return }
        // A move into another user's folder would evade that folder's quota.
        guard from != from.home, to != to.home, from.home == to.home || caller.mayAdminister else {
            return fail(.forbidden("A rename stays within one user's folder"))
        }
        if to.bytes.starts(with: from.folderKey) {
            return fail(.forbidden("A folder cannot move into itself"))
        }
        lookUp(from, on: &shard) { shard, source in
            guard source.file != nil || source.isFolder else { return fail(.notFound) }
            if from == to { return reply(.success(())) }
            lookUp(to, on: &shard) { shard, target in
                if target.isBelowFile { return fail(.notFolder) }
                if target.isFolder { return fail(.exists) }
                if let file = source.file {
                    return moveRecord(file, to: to, on: &shard) { shard, result in
                        // To resume an older attempt at the new name would replace this file.
                        if case .success = result {
                            shard.fileStore.dropPartialUpload(uploadTarget(at: to)) { _ in }
                        }
                        reply(result)
                    }
                }
                if target.file != nil { return fail(.exists) }
                moveFolder(from, to: to, after: [], on: &shard)
            }
        }
    }

    private func moveFolder(_ from: FilePath, to: FilePath, after: [UInt8], on shard: inout Shard) {
        let scan = FolderScan(
            table: table, caller: caller, prefix: from.folderKey, isDeep: true, after: after)
        run(scan, on: &shard) { shard, found in
            // So many moves share one sync, and fit one turn.
            let records = found.records.prefix(64)
            let end = records.count < found.records.count ? records.last?.key : found.end
            var (left, outcome) = (records.count + 1, Result<Void, FileFailure>.success(()))
            let count: FileCompletion<Void> = { shard, result in
                if case .failure = result { outcome = result }
                left -= 1
                guard left == 0 else { return }
                guard case .success = outcome, let end else { return reply(outcome) }
                moveFolder(from, to: to, after: end, on: &shard)
            }
            for record in records {
                let rest = record.key[from.bytes.count...].dropLast(record.entry.isFolder ? 1 : 0)
                if let path = FilePath(to.bytes + rest) {
                    moveRecord(record, to: path, on: &shard, then: count)
                } else {
                    count(&shard, .failure(.badPath))
                }
            }
            count(&shard, .success(()))
        }
    }

    private func moveRecord(
        _ record: FileRecord, to path: FilePath, on shard: inout Shard,
        then: @escaping FileCompletion<Void>
    ) {
        let copy = FileChange(
            key: record.entry.isFolder ? path.folderKey : path.bytes,
            entry: record.entry.renamed(path.name), expiresAtMs: record.expiresAtMs, needsSync: true
        )
        apply(copy, on: &shard) { shard, result in
            guard case .success = result else { return then(&shard, result.map { _ in }) }
            apply(FileChange(key: record.key, ifMatch: record.tag), on: &shard) { shard, result in
                switch result {
                // A newer file under the old name stays.
                case .success, .failure(.changed), .failure(.notFound): then(&shard, .success(()))
                case .failure(let failure): then(&shard, .failure(failure))
                }
            }
        }
    }
}

extension FileCall {
    /// Fails the call if its login ends. A revoked caller's scan would pass for the folder's end.
    fileprivate func run(
        _ scan: FolderScan, on shard: inout Shard,
        then: @escaping (inout Shard, FolderScan.Found) -> Void
    ) {
        guard shard.turn.wallMs < endsAtMs else { return fail(.signedOut) }
        let next = shard.inbox.makeCallback { (shard, parts: [FolderScan.Found]) in
            if shard.store.isRevoked(caller) { return fail(.signedOut) }
            then(&shard, FolderScan.merge(parts))
        }
        shard.runOnAllShards(scan) { next($1) }
    }
}
