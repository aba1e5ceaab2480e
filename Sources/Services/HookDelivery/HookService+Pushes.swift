import Cluster
import Hooks
import Identity
import Keyspace
import Machine
public import Storage

/// A push that a service has refused, or the end of a push hook, as the activity shows it.
public struct PushIncident {
    public let user: String
    /// The origin of the push service. Empty: the hook's record is gone, so that is not known.
    public let service: String
    public let hookName: String
    public let topics: [String]
    public let status: Int?
    public let reason: String
}

/// What the results of pushes tell support and the operator.
struct PushReports {
    private var incidents: [PushIncident] = []
    private var refusedUsers: [PushService: RefusedUsers] = [:]
    /// The services that have answered since their problems were last updated.
    private var answered: Set<PushService> = []

    /// `subject` is the key of the push; without one, the row has the hook's topics.
    mutating func addIncident(
        ofHook id: [UInt8], _ hook: Hook?, about subject: Subject? = nil, status: Int? = nil,
        reason: String, in store: inout Store
    ) {
        func text(_ bytes: [UInt8]?) -> String { String(decoding: bytes ?? [], as: UTF8.self) }
        let topics = subject.map { [$0] } ?? hook?.topics ?? []
        incidents.append(
            PushIncident(
                user: text(store.ownerName(ofHook: id)),
                service: text(hook.flatMap { Destination($0.url)?.origin }),
                hookName: HookService.hookName(fromID: id), topics: topics.map { text($0.text) },
                status: status, reason: reason))
    }

    mutating func takeIncidents() -> [PushIncident] { exchange(&incidents, with: []) }

    mutating func countAnswer(to hook: Hook, isRefused: Bool, atMs nowMs: Int64) {
        guard let service = Destination(hook.url).flatMap(PushService.init) else { return }
        refusedUsers[service, default: RefusedUsers()]
            .record(isRefused: isRefused, for: hook.creator.user, atMs: nowMs)
        answered.insert(service)
    }

    mutating func updateProblems(atMs nowMs: Int64) {
        for (source, service) in PushService.allCases.enumerated() where answered.contains(service)
        {
            guard refusedUsers[service]?.areMany(atMs: nowMs) == true else {
                problems.clear(.pushRefused, source: source)
                continue
            }
            problems.raise(
                .pushRefused,
                "\(service.rawValue)'s push service refuses the pushes of most users.",
                source: source, forMs: UInt64(RefusedUsers.windowMs))
        }
        answered = []
    }
}

/// Who has last put a hook for a browser. Only a node that sends has an index of all browsers, but
/// any node must know whether an unchanged PUT takes a browser back from another user. The other's
/// hook is deleted within seconds, so it is enough to remember the latest PUTs.
struct RecentBrowsers {
    private static let countMax: UInt64 = 4096

    /// A browser takes the place of an earlier one with the same remainder.
    private var places: [UInt64: (browser: UInt64, user: Identifier)] = [:]

    mutating func add(_ hook: Hook) {
        places[hook.browser % Self.countMax] = (hook.browser, hook.creator.user)
    }

    func hasOtherUser(than hook: Hook) -> Bool {
        guard let last = places[hook.browser % Self.countMax] else { return false }
        return last.browser == hook.browser && last.user != hook.creator.user
    }
}

extension Hook {
    /// A hash of the push subscription. It differs from process to process.
    var browser: UInt64 { UInt64(truncatingIfNeeded: Subject(secret + url).hashValue) }
}

/// The replies of push services, and the ends of push hooks.
extension HookService {
    /// Shard 0 adds them to the activity.
    public func takePushIncidents() -> [PushIncident] { pushReports.takeIncidents() }

    /// A record of `ReservedTable.hooks` has expired. Under a map each node sees that, and the one
    /// that sends for group 0 reports it.
    public func recordDidExpire(key: [UInt8], in store: inout Store) {
        guard case .hook(let id) = HookRecord(key), groups?.has(0) != false else { return }
        reportEnd(ofHook: id, nil, cause: .expired, in: &store)
    }

    /// Call once the hook's record is gone. `hook` is nil for an expired one.
    func reportEnd(
        ofHook id: [UInt8], _ hook: Hook?, cause: HookEnd, status: Int? = nil, in store: inout Store
    ) {
        if hook?.isPush == false {
            guard cause == .revoked else { return }
            return exchange.log.warn(
                "webhook deleted", ("hook", Self.hookName(fromID: id)),
                ("error", "The API key that put it has ended"))
        }
        let reason = "The hook has ended: \(cause.rawValue)"
        pushReports.addIncident(ofHook: id, hook, status: status, reason: reason, in: &store)
        store.deleteLastPush(ofHook: id)
        exchange.wakeService()
    }

    /// The node has push hooks, but was started without a setting that they need.
    func failPush(
        _ number: UInt64, of flight: InFlightAttempt, to stored: StoredHook,
        lacking setting: String,
        in store: inout Store
    ) {
        let reason = "The node that sends hooks has no \(setting)"
        finishAttempt(number, outcome: .failed(reason), in: &store)
        recordPush(.init(number: number, reason: reason), of: flight, to: stored, in: &store)
        Self.reportMissingSetting(setting)
    }

    static func reportMissingSetting(_ setting: String) {
        problems.raise(
            .pushRefused, "Users have subscribed to Web Push, but this node has no \(setting).",
            source: PushService.allCases.count, forMs: UInt64(RefusedUsers.windowMs),
            advice: "Start the node with it. The pushes wait for three days.")
    }

    /// Records the reply to a push of a hook that still has this endpoint.
    func recordPush(
        _ result: HookExchange.PostResult, of flight: InFlightAttempt, to stored: StoredHook,
        in store: inout Store
    ) {
        let status = result.status == 0 ? nil : result.status
        let words =
            result.words.isEmpty ? "" : PushService.reason(in: result.words, from: flight.url)
        let outcome = flight.outcome(of: result)
        let finished = outcome.finishedOffset.map {
            LastPush.Entry(log: flight.attempt.pending.subject.digest, offset: $0)
        }
        let last = LastPush(
            timeMs: store.wallMs, status: status, reason: status == nil ? result.reason : words,
            finished: finished ?? store.lastPush(of: stored)?.finished)
        let name = HookRecord.lastPush(id: stored.id)
        // A full node refuses this, and must then not show an older result as the last one.
        let written = store.writeInternalRecord(
            name.recordName, last.encoded(of: stored.hook),
            expiry: .at(store.wallMs + LastPush.lifeMs), sparesReserve: true)
        if !written.isStored { store.writeHookRecord(name, nil) }

        let what: String
        switch outcome {
        case .delivered:
            return pushReports.countAnswer(to: stored.hook, isRefused: false, atMs: store.wallMs)
        case .refused:
            pushReports.countAnswer(to: stored.hook, isRefused: true, atMs: store.wallMs)
            what = "The push was dropped"
        case .tooLong: what = "The push was too long, and is sent again without its value"
        case .dropped, .postponed, .failed: return
        }
        pushReports.addIncident(
            ofHook: stored.id, stored.hook, about: flight.attempt.pending.subject, status: status,
            reason: words.isEmpty ? what : "\(what): \(words)", in: &store)
    }
}

extension HookService.InFlightAttempt {
    /// What the reply means for the delivery.
    func outcome(of result: HookExchange.PostResult) -> DeliveryQueue.Outcome {
        if (200..<300).contains(result.status) { return .delivered(part) }
        let afterMs = result.retryAfterS > 0 ? min(result.retryAfterS, 86_400) * 1000 : nil
        if isPush, PushService.isRefusal(status: result.status, hasRetryAfter: afterMs != nil) {
            return result.status == 413 && hasValue ? .tooLong : .refused(part)
        }
        return .failed(result.error, retryAfterMs: afterMs)
    }
}

extension DeliveryQueue.Outcome {
    /// The entry of a log that is never sent again after this outcome.
    fileprivate var finishedOffset: LogOffset? {
        switch self {
        case .delivered(.entries(let offset, _)), .refused(.entries(let offset, _)): offset
        default: nil
        }
    }
}

extension HookExchange.PostResult {
    /// Why the request has failed, without the receiver's words.
    var error: String { status == 0 ? reason : "The receiver answered \(status)" }
}
