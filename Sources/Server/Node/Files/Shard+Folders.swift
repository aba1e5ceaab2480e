import Accounts
import Files
import Keyspace
import Safety
import Storage

/// The verbs that move no bytes. Each calls `then` once, on this shard, after it has returned.
extension Shard {
    /// The caller's own folder, which always exists.
    func homeFolder(of who: Credential) -> FilePath? {
        let name = Array(store.owners.name(of: who.principal.rawValue))
        return name.isEmpty ? nil : FilePath(name)
    }

    /// A camera that may only write still changes to its folder.
    mutating func seesFolder<Value>(_ path: FilePath, _ call: FileCall<Value>) -> Bool {
        [.read, .write].contains { admits(call, $0, path.folderKey, isPrefix: true) }
    }

    mutating func statFile(
        _ path: FilePath, as who: Credential, then: @escaping FileReply<FileEntry>
    ) {
        guard let call = beginCall(as: who, then) else { return }
        let seesFile = admits(call, .read, path.bytes)
        let seesFolder = self.seesFolder(path, call)
        guard seesFolder || require(call, .read, path.bytes) else { return }
        let isHome = path.isRoot || path == homeFolder(of: who)
        lookUp(path, call) { _, place in
            if let file = place.file, seesFile { return call.reply(.success(file.entry)) }
            guard seesFolder, isHome || place.isFolder else { return call.fail(.notFound) }
            call.reply(.success(place.folderRecord?.entry ?? FileEntry(folder: path.name)))
        }
    }

    /// `memory` grows with the page. nil: the caller has reserved enough for `limit` entries.
    mutating func listFolder(
        _ path: FilePath, after: [UInt8], limit: Int, in memory: TransferMemory?,
        as who: Credential, then: @escaping FileReply<FolderPage>
    ) {
        guard let call = beginCall(as: who, then),
            require(call, .read, path.folderKey, isPrefix: true)
        else { return }
        let isKnown = path.isRoot || path == homeFolder(of: who) || !after.isEmpty
        let seesFile = admits(call, .read, path.bytes)
        let start = path.folderKey + after
        lookUp(path, call) { shard, place in
            guard isKnown || place.isFolder else {
                return call.fail(place.file != nil && seesFile ? .notFolder : .notFound)
            }
            shard.fill(
                FolderPage(), of: path.folderKey, after: start, limit: limit, memory, who, call)
        }
    }

    private mutating func fill(
        _ page: FolderPage, of prefix: [UInt8], after: [UInt8], limit: Int,
        _ memory: TransferMemory?, _ who: Credential, _ call: FileCall<FolderPage>
    ) {
        guard turn.wallMs < who.endsAtMs else { return call.fail(.signedOut) }
        let scan = FolderScan(
            table: call.table, caller: call.caller, prefix: prefix, isDeep: false, after: after)
        let next = inbox.later { (shard, parts: [FolderScan.Found]) in
            var page = page
            let found = FolderScan.merge(parts)
            let taken = found.records.prefix(limit - page.entries.count)
            // The JSON of an entry is shorter than this.
            if let refusal = memory?.reserve(1024 * taken.count) { return call.fail(refusal) }
            page.entries += taken.map(\.entry)
            if page.entries.count < limit, let end = found.end {
                return shard.fill(page, of: prefix, after: end, limit: limit, memory, who, call)
            }
            if found.end != nil || taken.count < found.records.count {
                page.next = taken.last.map { Array($0.key[prefix.count...]) }
            }
            call.reply(.success(page))
        }
        runOnAllShards(scan) { next($1) }
    }

    mutating func makeFolder(_ path: FilePath, as who: Credential, then: @escaping FileReply<Void>)
    {
        guard let call = beginCall(as: who, then) else { return }
        if path.isRoot || path == homeFolder(of: who) { return call.fail(.exists) }
        guard require(call, .write, path.folderKey) else { return }
        lookUp(path, call) { shard, place in
            if place.isBelowFile { return call.fail(.notFolder) }
            if place.file != nil || place.isFolder { return call.fail(.exists) }
            let entry = FileEntry(folder: path.name, timeMs: shard.turn.wallMs)
            shard.finish(call, with: FileChange(key: path.folderKey, entry: entry))
        }
    }

    mutating func removeFolder(
        _ path: FilePath, as who: Credential, then: @escaping FileReply<Void>
    ) {
        guard let call = beginCall(as: who, then), require(call, .write, path.folderKey) else {
            return
        }
        lookUp(path, call) { shard, place in
            if place.hasContents { return call.fail(.notEmpty) }
            guard place.isFolder else {
                return call.fail(place.file == nil ? .notFound : .notFolder)
            }
            shard.finish(call, with: FileChange(key: path.folderKey))
        }
    }

    /// Also drops the caller's broken-off upload of the path.
    mutating func deleteFile(
        _ path: FilePath, ifMatch: [UInt8]? = nil, ifNoneMatch: [UInt8]? = nil, as who: Credential,
        then: @escaping FileReply<Void>
    ) {
        guard let call = beginCall(as: who, then), require(call, .write, path.bytes) else { return }
        let files = fileStore
        let target = uploadTarget(path, who)
        lookUp(path, call) { shard, place in
            guard place.file != nil else {
                let failure: FileFailure = place.isFolder ? .isFolder : .notFound
                return files.dropPartial(target) { [reply = call.reply] in
                    reply($0 ? .success(()) : .failure(failure))
                }
            }
            let change = FileChange(key: path.bytes, ifMatch: ifMatch, ifNoneMatch: ifNoneMatch)
            shard.apply(change, call) { _, result in
                if case .success = result { files.dropPartial(target) { _ in } }
                call.reply(result.map { _ in })
            }
        }
    }

    mutating func setFileTime(
        _ path: FilePath, toMs timeMs: Int64, as who: Credential, then: @escaping FileReply<Void>
    ) {
        guard let call = beginCall(as: who, then), require(call, .write, path.bytes) else { return }
        lookUp(path, call) { shard, place in
            let record = place.file ?? place.folderRecord
            guard record != nil || place.isFolder else { return call.fail(.notFound) }
            var entry = record?.entry ?? FileEntry(folder: path.name)
            entry.timeMs = timeMs
            let change = FileChange(
                key: record?.key ?? path.folderKey, entry: entry,
                expiresAtMs: record?.expiresAtMs ?? 0, ifMatch: record?.tag)
            shard.finish(call, with: change)
        }
    }

    private mutating func finish(_ call: FileCall<Void>, with change: FileChange) {
        apply(change, call) { call.reply($1.map { _ in }) }
    }

    // MARK: Renaming

    /// Each file gets its new name before it loses the old one, so a crash leaves both, never none.
    mutating func renameFile(
        _ from: FilePath, to: FilePath, as who: Credential, then: @escaping FileReply<Void>
    ) {
        guard let call = beginCall(as: who, then), require(call, .read, from.bytes),
            require(call, .write, from.bytes), require(call, .write, to.bytes)
        else { return }
        // A move into another user's folder would evade that folder's quota.
        guard from != from.home, to != to.home, from.home == to.home || call.caller.mayAdminister
        else {
            return call.fail(.forbidden("A rename stays within one user's folder"))
        }
        if to.bytes.starts(with: from.folderKey) {
            return call.fail(.forbidden("A folder cannot move into itself"))
        }
        lookUp(from, call) { shard, source in
            guard source.file != nil || source.isFolder else { return call.fail(.notFound) }
            if from == to { return call.reply(.success(())) }
            shard.lookUp(to, call) { shard, target in
                if target.isBelowFile { return call.fail(.notFolder) }
                if target.isFolder { return call.fail(.exists) }
                if let file = source.file {
                    // To go on with an older attempt at the new name would replace this file.
                    let files = shard.fileStore
                    let partial = shard.uploadTarget(to, who)
                    return shard.move(file, to: to, call) { _, result in
                        if case .success = result { files.dropPartial(partial) { _ in } }
                        call.reply(result)
                    }
                }
                if target.file != nil { return call.fail(.exists) }
                shard.moveFolder(from, to: to, after: [], who, call)
            }
        }
    }

    private mutating func moveFolder(
        _ from: FilePath, to: FilePath, after: [UInt8], _ who: Credential, _ call: FileCall<Void>
    ) {
        guard turn.wallMs < who.endsAtMs else { return call.fail(.signedOut) }
        let scan = FolderScan(
            table: call.table, caller: call.caller, prefix: from.folderKey, isDeep: true,
            after: after
        )
        let next = inbox.later { (shard, parts: [FolderScan.Found]) in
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
                shard.moveFolder(from, to: to, after: end, who, call)
            }
            for record in records {
                let rest = record.key[from.bytes.count...].dropLast(record.entry.isFolder ? 1 : 0)
                if let path = FilePath(to.bytes + rest) {
                    shard.move(record, to: path, call, then: count)
                } else {
                    count(&shard, .failure(.badPath))
                }
            }
            count(&shard, .success(()))
        }
        runOnAllShards(scan) { next($1) }
    }

    private mutating func move(
        _ record: FileRecord, to path: FilePath, _ call: FileCall<Void>,
        then: @escaping FileReply<Void>
    ) {
        let copy = FileChange(
            key: record.entry.isFolder ? path.folderKey : path.bytes,
            entry: record.entry.renamed(path.name), expiresAtMs: record.expiresAtMs, needsSync: true
        )
        apply(copy, call) { shard, result in
            guard case .success = result else { return then(&shard, result.map { _ in }) }
            shard.apply(FileChange(key: record.key, ifMatch: record.tag), call) { shard, result in
                switch result {
                // A newer file under the old name stays.
                case .success, .failure(.changed), .failure(.notFound): then(&shard, .success(()))
                case .failure(let failure): then(&shard, .failure(failure))
                }
            }
        }
    }
}
