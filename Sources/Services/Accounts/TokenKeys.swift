import Glibc
import Identity
import Keyspace
public import Machine
import Options
import Synchronization
import Storage

/// The public keys of `--token-keys`, for all shards.
///
/// A login service rotates its keys, so they are reloaded every 15 minutes. A token with an unknown
/// key also triggers a reload, but at most once a minute, because anybody can send such a token. If
/// a reload fails, the current keys stay valid.
public final class TokenKeys: Sendable {
    static let refreshMs: Int32 = 15 * 60_000
    static let refreshAtMostEveryMs: UInt64 = 60_000

    private let source: String
    private let log: Logger
    private let revocations: RevocationRegistry
    private let waker: Waker
    /// Checks signatures, for all shards.
    public let worker: WorkerPool
    private let keys: Guarded<PublicKeys>
    private let count = Atomic<Int>(0)
    private let isWanted = Atomic<Bool>(false)

    /// Increases each time the keys change.
    var changes: Int { count.load(ordering: .acquiring) }

    /// Loads the keys and starts a thread that reloads them. An error in this first load stops the
    /// node from starting, because later it would go unnoticed.
    public static func start(
        source: String, log: Logger, revocations: RevocationRegistry
    ) throws(SystemError) -> TokenKeys {
        let keys: PublicKeys
        do throws(Unreadable) {
            keys = try load(from: source)
        } catch {
            throw SystemError(
                "--token-keys \(Redaction.argument(source))", error.code, hint: error.reason)
        }
        let worker = try WorkerPool.start(
            name: "signatures", threads: 1,
            queuedJobsMax: SignatureChecks.inFlightMax * Slot.shardsMax)
        let made = TokenKeys(
            source: source, keys: keys, waker: try Waker.make(), worker: worker, log: log,
            revocations: revocations)
        log.info("token keys", ("source", Redaction.argument(source)), ("count", keys.count))
        _ = try Thread.start(name: "token-keys") { made.reloadPeriodically() }
        return made
    }

    public static func loadFailureReason(_ source: String) -> String? {
        do throws(Unreadable) {
            _ = try load(from: source)
            return nil
        } catch {
            return error.reason
        }
    }

    private init(
        source: String, keys: PublicKeys, waker: Waker, worker: WorkerPool, log: Logger,
        revocations: RevocationRegistry
    ) {
        self.worker = worker
        self.source = source
        self.keys = Guarded(keys)
        self.waker = waker
        self.log = log
        self.revocations = revocations
    }

    func current() -> PublicKeys { keys.withLock { $0 } }

    /// Requests a reload, because a token names an unknown key.
    func requestReload() {
        if !isWanted.exchange(true, ordering: .relaxed) { waker.wake() }
    }

    private func reloadPeriodically() {
        var lastMs = Clock.monotonicMs()
        while true {
            var wait = pollfd(fd: waker.descriptor, events: Int16(POLLIN), revents: 0)
            _ = unsafe poll(&wait, 1, Self.refreshMs)
            var wakes: UInt64 = 0
            if wait.revents != 0 { _ = unsafe Glibc.read(waker.descriptor, &wakes, 8) }
            let dueMs = lastMs + Self.refreshAtMostEveryMs
            let nowMs = Clock.monotonicMs()
            if nowMs < dueMs { usleep(UInt32(dueMs - nowMs) * 1000) }
            lastMs = Clock.monotonicMs()
            isWanted.store(false, ordering: .relaxed)
            do throws(Unreadable) {
                let read = try Self.load(from: source)
                let former = current()
                keys.withLock { $0 = read }
                count.add(1, ordering: .releasing)
                // Revoke only after the new keys are installed, so that no token is verified again
                // with the old ones.
                if !former.isSubset(of: read) { revocations.history.recordWithdrawnKey() }
            } catch {
                log.warn(
                    "token keys not read", ("source", Redaction.argument(source)),
                    ("why", error.reason),
                    ("hint", "the previous keys stay in use"))
            }
        }
    }

    private struct Unreadable: Error {
        let code: Int32
        let reason: String
    }

    private static func load(from source: String) throws(Unreadable) -> PublicKeys {
        let bytes: [UInt8]
        if source.hasPrefix("https://") {
            do throws(Fetch.Fault) {
                bytes = try Fetch.download(source)
            } catch {
                throw Unreadable(code: EIO, reason: error.reason)
            }
        } else {
            let fd = unsafe open(source, O_RDONLY | O_CLOEXEC)
            guard fd >= 0 else {
                throw Unreadable(code: errno, reason: "give it the path of a PEM file or a JWKS")
            }
            defer { close(fd) }
            bytes = unsafe [UInt8](unsafeUninitializedCapacity: Fetch.bytesMax) { buffer, count in
                count = unsafe max(0, Glibc.read(fd, buffer.baseAddress, buffer.count))
            }
        }
        do throws(PublicKeys.Fault) {
            return try PublicKeys.parse(bytes)
        } catch {
            throw Unreadable(code: EINVAL, reason: "it " + error.reason)
        }
    }
}
