import Accounts
import Cluster
import Files
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

typealias FileCompletion<Value> = (inout Shard, Result<Value, FileFailure>) -> Void

/// One client's operation on files, and where its result goes.
struct FileCall<Value: Sendable> {
    let table: TableNumber
    let caller: Caller
    let endsAtMs: Int64
    let home: FilePath?
    let reply: FileStore.Reply<Value>

    init(
        in table: TableNumber, of store: borrowing Store, as credential: Credential,
        reply: @escaping FileStore.Reply<Value>
    ) {
        self.table = table
        caller = credential.caller(atMs: store.wallMs).adding(.writesFiles)
        endsAtMs = credential.endsAtMs
        home = credential.homeFolder(in: store.owners)
        self.reply = reply
    }

    func fail(_ failure: FileFailure) { reply(.failure(failure)) }

    func alwaysExists(_ folder: FilePath) -> Bool { folder.isRoot || folder == home }

    func uploadTarget(at path: FilePath) -> UploadTarget {
        UploadTarget(path, by: home?.bytes ?? [])
    }
}

extension Credential {
    /// The caller's own folder, which always exists.
    func homeFolder(in owners: OwnerNumbers) -> FilePath? {
        let name = Array(owners.name(of: principal.rawValue))
        return name.isEmpty ? nil : FilePath(name)
    }
}

/// The client of a transfer, whose login may end while the bytes move.
struct TransferClient {
    let credential: Credential
    let tenant: Tenant
}

/// A write or, without an entry, a deletion in the table `files`.
struct FileChange {
    var key: [UInt8]
    var entry: FileEntry?
    var expiresAtMs: Int64 = 0
    var ifMatch: [UInt8]?
    var ifNoneMatch: [UInt8]?
    var needsSync = false
}

/// The records of files: who may touch them, finding them, and the only way to write them.
extension FileCall {
    /// Begins an operation. nil: it is refused, and `then` will get the failure.
    static func begin(
        as credential: Credential, then: @escaping FileCompletion<Value>, on shard: inout Shard
    )
        -> FileCall<Value>?
    {
        let reply = shard.inbox.makeCallback(then)
        if credential.hasEnded(in: &shard.store) {
            reply(.failure(.signedOut))
        } else if shard.isLoading {
            reply(.failure(.unavailable("The node is still loading")))
        } else if let table = FileTable.openTable(on: &shard), !shard.fileStore.hasFailed {
            return FileCall(in: table, of: shard.store, as: credential, reply: reply)
        } else {
            reply(
                .failure(
                    .unavailable(
                        "The node cannot serve files: it has too many tables, or no threads")))
        }
        return nil
    }

    /// Whether the caller may use a key or, with `isPrefix`, some key that begins with it.
    func hasAccess(
        _ use: Grants.Use, to key: [UInt8], isPrefix: Bool = false, in store: inout Store
    ) -> Bool {
        store.hasAccess(use, to: key.bytes, isPrefix: isPrefix, in: table, as: caller)
    }

    /// A camera that may only write still changes to its folder.
    func maySeeFolder(_ path: FilePath, in store: inout Store) -> Bool {
        [.read, .write].contains { hasAccess($0, to: path.folderKey, isPrefix: true, in: &store) }
    }

    /// Like `hasAccess`, but also fails the call if access is denied.
    func requireAccess(
        _ use: Grants.Use, to key: [UInt8], isPrefix: Bool = false, in store: inout Store
    ) -> Bool {
        if hasAccess(use, to: key, isPrefix: isPrefix, in: &store) { return true }
        let rules = store.rules(of: table)
        let reason =
            use == .read
            ? Store.readRefusalReason(under: rules, for: caller)
            : Store.writeRefusalReason(under: rules, for: caller)
        fail(caller.isSignedIn ? .forbidden("\(reason)") : .signedOut)
        return false
    }

    /// Runs `step` once this node has every write that a strong table has acknowledged.
    func afterReadBarrier(on shard: inout Shard, then step: @escaping (inout Shard) -> Void) {
        guard shard.store.isStrong(table) else { return step(&shard) }
        let refusal = FileFailure.unavailable("\(Shard.noMajority)")
        if !shard.afterReadBarrier({ $1 ? step(&$0) : fail(refusal) }) { fail(refusal) }
    }

    func lookUp(
        _ path: FilePath, on shard: inout Shard,
        then step: @escaping (inout Shard, PathInfo) -> Void
    ) {
        afterReadBarrier(on: &shard) { shard in
            shard.runOnAllShards(FileLookup(table, path)) { shard, parts in
                step(&shard, parts.reduce(PathInfo()) { $0.merged(with: $1) })
            }
        }
    }

    /// Executes a change wherever its key lives. `then` gets the version and stamp of a new record.
    func apply(
        _ change: FileChange, on shard: inout Shard,
        then: @escaping FileCompletion<(UInt64, Stamp)?>
    ) {
        let reply = shard.inbox.makeCallback(then)
        if let block = shard.writeBlock {
            return reply(.failure(.unavailable("\(block.message)")))
        }
        let needsMajority = shard.store.writesNeedMajority(in: table)
        guard !needsMajority, change.ifMatch != nil || change.ifNoneMatch != nil else {
            return submit(change, needsMajority: needsMajority, reply: reply, on: &shard)
        }
        shard.withLease { shard, block in
            if let block { return reply(.failure(.unavailable("\(block.message)"))) }
            submit(change, needsMajority: false, reply: reply, on: &shard)
        }
    }

    private func submit(
        _ change: FileChange, needsMajority: Bool,
        reply: @escaping FileStore.Reply<(UInt64, Stamp)?>,
        on shard: inout Shard
    ) {
        let busy = FileFailure.unavailable("The node is too busy: try again")
        guard shard.mayWaitForCluster else { return reply(.failure(busy)) }
        var operation = KeyOperation(
            change.entry == nil ? .delete : .put, as: caller, table: Array(Tables.filesName),
            key: change.key, value: change.entry?.json ?? [])
        operation.ifMatch = change.ifMatch
        operation.ifNoneMatch = change.ifNoneMatch
        operation.needsSync = change.needsSync
        operation.needsMajority = needsMajority
        if change.expiresAtMs > 0 {
            operation.ttlMs = max(1, change.expiresAtMs - shard.turn.wallMs)
        }
        shard.submit(operation, from: nil) { _, result in
            reply(Self.failure(from: result).map { .failure($0) } ?? .success(result.tag))
        }
    }

    private static func failure(from result: WorkResult) -> FileFailure? {
        let message = result.error?.string ?? ""
        return switch result.status {
        case .ok, .created: nil
        case .notFound: .notFound
        case .preconditionFailed, .badRequest: .changed
        case .unauthorized, .forbidden: .forbidden(message)
        case .insufficientStorage: .noCapacity(message)
        default: .unavailable(message)
        }
    }
}
