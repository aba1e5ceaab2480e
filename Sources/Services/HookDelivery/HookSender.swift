import CCurl
import Glibc
import Hooks
import Identity
import Machine
import Pools
import Pusher
import Synchronization

/// The thread that signs, encrypts and sends the requests of hooks. It decides nothing: every
/// result goes back to the `HookService` or the `NoticeQueue`.
///
/// It is safe because libcurl's state is private, never freed, and used only by the one thread.
@safe final class HookSender: @unchecked Sendable {
    private static let timeoutMs = 15_000
    /// A push takes about 0.2 ms to encrypt. Replies are read between two such batches.
    private static let batchMax = 32

    private let exchange: HookExchange
    private let posts: OpaquePointer
    private var tokens: PushTokens

    static func start(_ exchange: HookExchange) throws(SystemError) -> Waker {
        let waker = try Waker.make()
        let check: posts_check = { context, kind, high, low, isIPv6 in
            let exchange = unsafe Unmanaged<HookExchange>.fromOpaque(context!).takeUnretainedValue()
            let isAllowed = exchange.rules.allows(
                IPAddress(high: high, low: low), isIPv6: isIPv6 != 0,
                isPush: Int(kind) & POSTS_PUSH != 0, isSecure: Int(kind) & POSTS_SECURE != 0)
            return isAllowed ? 1 : 0
        }
        let charge: posts_charge = { context, number, bytes in
            let exchange = unsafe Unmanaged<HookExchange>.fromOpaque(context!).takeUnretainedValue()
            return exchange.requestMemory.withLock { $0.tryResizeRequest(number, to: bytes) }
                ? 1 : 0
        }
        let context = unsafe Unmanaged.passUnretained(exchange).toOpaque()
        guard let posts = unsafe posts_make(waker.descriptor, check, charge, context) else {
            waker.close()
            throw SystemError("epoll_create", EMFILE, hint: "raise ulimit -n")
        }
        let sender = unsafe HookSender(exchange, posts)
        _ = try Thread.start(name: "hooks") { sender.run() }
        return waker
    }

    private init(_ exchange: HookExchange, _ posts: OpaquePointer) {
        self.exchange = exchange
        unsafe self.posts = posts
        tokens = PushTokens(contact: exchange.pushContact ?? "")
    }

    private func run() {
        exchange.isRunning.store(true, ordering: .sequentiallyConsistent)
        defer { exchange.isRunning.store(false, ordering: .releasing) }
        var waiting: ArraySlice<HookExchange.Post> = []
        while !exchange.isStopping.load(ordering: .sequentiallyConsistent) {
            exchange.posts.withLock {
                // A webhook does not wait until users' pushes are encrypted.
                waiting.insert(
                    contentsOf: $0.filter { !$0.delivery.hook.isPush }, at: waiting.startIndex)
                waiting += $0.filter { $0.delivery.hook.isPush }
                $0 = []
            }
            var results: [HookExchange.PostResult] = []
            for post in waiting.prefix(Self.batchMax) {
                guard let reason = startPost(post) else { continue }
                exchange.requestMemory.withLock { $0.endRequest(post.number) }
                results.append(HookExchange.PostResult(number: post.number, reason: reason))
            }
            waiting = waiting.count > Self.batchMax ? waiting.dropFirst(Self.batchMax) : []
            let alarmMs = exchange.alarmMs.load(ordering: .sequentiallyConsistent)
            let wakeMs = min(alarmMs, sendDueNotices())
            let leftMs = wakeMs - min(wakeMs, Clock.monotonicMs())
            let timeoutMs = results.isEmpty && waiting.isEmpty ? Int32(clamping: leftMs) : 0
            let idleBytesMax = exchange.requestMemory.withLock { $0.idleBytesMax }
            let idleBytes = unsafe posts_wait(posts, timeoutMs, idleBytesMax)
            exchange.requestMemory.withLock { $0.setIdleBytes(idleBytes) }
            var result = unsafe posts_result()
            while unsafe posts_next(posts, &result) != 0 {
                let postResult = unsafe HookExchange.PostResult(
                    number: result.number, status: result.status,
                    reason: String(cString: result.reason),
                    words: result.status < 300 ? [] : Array(String(cString: result.words).utf8),
                    retryAfterS: result.retry_after_s)
                exchange.requestMemory.withLock { $0.endRequest(postResult.number) }
                if NoticeQueue.isNotice(postResult.number) {
                    finishNotice(
                        postResult.number, isDelivered: (200..<300).contains(postResult.status))
                } else {
                    results.append(postResult)
                }
            }
            exchange.results.withLock { $0 += results }
            let isDue =
                alarmMs <= Clock.monotonicMs()
                && exchange.alarmMs.compareExchange(
                    expected: alarmMs, desired: .max, ordering: .sequentiallyConsistent
                ).exchanged
            if isDue || !results.isEmpty { exchange.wakeService() }
        }
    }

    /// Returns when the next one is due, by the monotonic clock.
    private func sendDueNotices() -> UInt64 {
        guard let url = exchange.pusherURL else { return .max }
        let nowMs = Int64(Clock.monotonicMs())
        while let (number, message) = exchange.notices.withLock({ $0.startNextAttempt(atMs: nowMs) }
        ) {
            let delivery = Delivery(
                Hook(pusherURL: url), message, about: Subject([]), change: "")
            let post = HookExchange.Post(number: number, delivery: delivery, pushKey: [])
            let isAdmitted = exchange.requestMemory.withLock {
                $0.tryBeginRequest(number, bodyBytes: message.count, for: .backend, isPush: false)
            }
            if isAdmitted, startPost(post) == nil { continue }
            exchange.requestMemory.withLock { $0.endRequest(number) }
            finishNotice(number, isDelivered: false)
        }
        return exchange.notices.withLock { $0.nextDueMs }.map { UInt64($0) } ?? .max
    }

    private func finishNotice(_ number: UInt64, isDelivered: Bool) {
        let nowMs = Int64(Clock.monotonicMs())
        exchange.notices.withLock {
            $0.finishAttempt(number, isDelivered: isDelivered, atMs: nowMs)
        }
    }

    /// Returns why the request could not begin.
    private func startPost(_ post: HookExchange.Post) -> String? {
        let hook = post.delivery.hook
        let nowMs = Int64(Clock.wallMs())
        guard let url = Destination(hook.url) else { return "The URL is not valid" }
        var request = (fields: [String](), body: post.delivery.message)
        if hook.isPush {
            guard
                let token = tokens.authorization(
                    for: url.origin, secret: post.pushKey, atS: UInt64(nowMs / 1000)),
                let sender = WebPush.Key(secret: Randomness.bytes(WebPush.Key.secretBytes)),
                let encrypted = post.delivery.encryptedPush(
                    sender: sender, salt: Randomness.bytes(WebPush.saltBytes), authorization: token,
                    atMs: nowMs)
            else { return "The push could not be encrypted" }
            request = encrypted
        } else if hook.isForPusher {
            guard let app = exchange.pusherApp else { return "The node has no PUSHER_APP_SECRET" }
            request = Webhook.signedRequest(about: post.delivery.message, of: app, atMs: nowMs)
        } else {
            request.fields = post.delivery.signedHeaderFields(atS: nowMs / 1000)
        }
        let kind = (hook.isPush ? POSTS_PUSH : 0) | (url.isSecure ? POSTS_SECURE : 0)
        let reason = unsafe posts_start(
            posts, post.number, Int32(kind), String(decoding: url.origin, as: UTF8.self),
            String(decoding: hook.url, as: UTF8.self),
            request.fields.joined(separator: "\0") + "\0", request.body, request.body.count,
            Self.timeoutMs)
        return unsafe reason.map { unsafe String(cString: $0) }
    }
}
