import Accounts
import Cluster
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HookDelivery
import Hooks
import Identity
import Keyspace
import Machine
import Safety
import ShardRuntime
import Storage
import Wire

/// `/hooks`, `/admin/hooks` and `/push-key`. A request is read here, and executed on shard 0.
enum HookRoutes {
    private static let listLimitMax = 1000
    fileprivate static let pushIsOff = Refusal(
        .notImplemented, "Web Push is off: start the node with --push-contact")

    static func declare(in server: inout Declarations) {
        server.route(
            .get, "/hooks", summary: "List your hooks", query: ["limit", "cursor"],
            access: .signedIn
        ) { try list($0, request: $1, isOfAll: false, on: &$2) }
        let methods: [(HTTPMethod, String, Route.Body)] = [
            (.get, "Read a hook and its backlog", .none),
            (.put, "Create a webhook or a push hook", .bytes),
            (.post, "Mark a log's entries as seen", .bytes), (.delete, "Delete a hook", .none),
        ]
        for (method, summary, body) in methods {
            server.route(
                method, "/hooks/{name...}", summary: summary, body: body, access: .signedIn,
                handler: serveOwnHook)
        }
        server.route(
            .get, "/admin/hooks", summary: "List the hooks of all users",
            query: ["limit", "cursor", "owner", "search"], access: .admin
        ) { try list($0, request: $1, isOfAll: true, on: &$2) }
        server.route(
            .delete, "/admin/hooks/{id...}", summary: "Delete any user's hook", access: .admin
        ) { call, request, shard in
            let caller = try HookOwner(of: request, on: &shard).caller
            let id = request.path(after: "/admin/hooks/")
            let operation = HookOperation(verb: .delete, id: id, caller: caller, isOfAll: true)
            try HookCall(operation, for: call, on: &shard).submit(on: &shard)
        }
        server.route(.get, "/push-key", summary: "The public key for Web Push") { call, _, shard in
            guard shard.hooks.pushContact != nil else { throw pushIsOff }
            let operation = HookOperation(verb: .pushKey, id: [], caller: .nobody, isOfAll: false)
            try HookCall(operation, for: call, on: &shard).submit(on: &shard)
        }
    }

    private static func list(
        _ call: Call, request: borrowing Request, isOfAll: Bool, on shard: inout Shard
    ) throws {
        let owner = try HookOwner(of: request, on: &shard)
        let id = isOfAll ? [] : owner.hookID(named: [])
        let verb = try parseListQuery(request)
        let operation = HookOperation(verb: verb, id: id, caller: owner.caller, isOfAll: isOfAll)
        try HookCall(operation, for: call, on: &shard).submit(on: &shard)
    }

    private static func serveOwnHook(
        _ call: Call, request: borrowing Request, on shard: inout Shard
    ) throws {
        let owner = try HookOwner(of: request, on: &shard)
        let name = request.path(after: "/hooks/")
        guard HookBody.isValidName(name) else {
            throw Refusal(.badRequest, "A hook name must be 1 to 64 of A-Z a-z 0-9 . _ -")
        }
        let verb: HookOperation.Verb =
            switch call.method {
            case .put, .post: try owner.parseBody(of: request, on: &shard)
            case .delete: .delete
            default: .get
            }
        let id = owner.hookID(named: name)
        let operation = HookOperation(verb: verb, id: id, caller: owner.caller, isOfAll: false)
        try HookCall(operation, for: call, on: &shard).submit(on: &shard)
    }

    private static func parseListQuery(_ request: borrowing Request) throws -> HookOperation.Verb {
        var listing = HookOperation.Listing()
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            let name = all.slice(item.name)
            guard let value = PercentEncoding.decoded(all.slice(item.value), as: .query) else {
                throw RequestRefusal.badRequest(.badEscape)
            }
            if QueryName.isNamed(name, "limit") {
                listing.limit = WholeNumber.parse(value.bytes) ?? 0
            } else if QueryName.isNamed(name, "owner") {
                listing.owner = value
            } else if QueryName.isNamed(name, "search") {
                listing.search = value
            } else {
                // A cursor never needs an escape.
                listing.after = Array(request.slice(item.value))
            }
        }
        guard (1...listLimitMax).contains(listing.limit), listing.after.count < 128 else {
            throw Refusal(.badRequest, "limit must be 1 to 1000, and cursor a page's next field")
        }
        return .list(listing)
    }
}

/// The user who has sent a request about hooks.
private struct HookOwner {
    private static let webhookSecretBytes = 32

    private let principal: Identity.Principal
    /// A hook keeps its creator's rights, so the caller has none that come from being local.
    let caller: Caller

    init(of request: borrowing Request, on shard: inout Shard) throws {
        principal = try AccountRoutes.requirePrincipal(of: request, on: &shard)
        caller = shard.credential(of: .user(principal)).caller(atMs: shard.turn.wallMs)
    }

    /// All credentials of the admin own the same hooks.
    func hookID(named name: [UInt8]) -> [UInt8] {
        HookRecord.id(user: caller.mayAdminister ? .admin : principal.user, name: name)
    }

    func parseBody(
        of request: borrowing Request,
        on shard: inout Shard
    ) throws -> HookOperation.Verb {
        let body = try request.jsonBody(bytesMax: HookBody.bytesMax)
        let session = principal.credential == principal.user ? principal.login : principal.user
        var creator = Hook.Creator(
            user: principal.user, apiKey: principal.isAPIKey ? principal.credential : nil,
            rights: caller.rights.rawValue, grants: shard.store.topicLists(of: caller),
            era: shard.hooks.credentials.revocations.currentEra(
                of: principal.user, session: session, isPrivileged: caller.isPrivileged,
                nowS: UInt64(shard.turn.wallMs / 1000)))
        if session != principal.user { creator.session = session }
        // Another shard may have revoked the token since it was checked. The hook would then have
        // the era after that revocation, and outlive it.
        _ = try AccountRoutes.requirePrincipal(of: request, on: &shard)
        do throws(HookFault) {
            guard request.method == .put else {
                let (log, offset) = try HookBody.parseSeenRequest(body)
                return .markSeen(log, offset)
            }
            let hook = try HookBody.parseHook(
                body, by: creator, secret: Randomness.bytes(Self.webhookSecretBytes))
            if !hook.isPush || shard.hooks.pushContact != nil {
                try shard.hooks.rules.validate(hook)
                return .put(hook)
            }
        } catch {
            throw RequestRefusal.badRequest(ErrorText(error.message))
        }
        throw HookRoutes.pushIsOff
    }
}

/// An operation on hooks, from the shard of its client to shard 0 and back.
private struct HookCall {
    private let call: Call
    private let operation: HookOperation
    private let clientShard: Int

    init(_ operation: HookOperation, for call: Call, on shard: inout Shard) throws {
        if operation.writes, let block = shard.writeBlock {
            throw Refusal(.serviceUnavailable, "\(block.message)")
        }
        self.call = call
        self.operation = operation
        clientShard = shard.shardIndex
    }

    func submit(on shard: inout Shard) { shard.run(onShard: 0) { execute(on: &$0) } }

    /// Replies once what the reply reveals is safe.
    private func execute(on shard: inout Shard) {
        if shard.isLoading {
            return send(
                HookOperation.errorReply(.serviceUnavailable, ErrorText.loadingMessage), on: &shard)
        }
        if shard.store.isRevoked(operation.caller) {
            return send(
                HookOperation.errorReply(.serviceUnavailable, Outcome.revokedMessage), on: &shard)
        }
        if operation.needsMissingPushKey(of: shard.hooks, in: &shard.store) {
            let decide: Shard.GuardDecision<Bool> = { shard, stored in
                HookOperation.decidePushKey(stored: stored.value, in: &shard.store)
            }
            let name = HookRecord.pushKey.recordName
            return shard.changeGuard(name, by: nil, usesReserve: true, decide: decide) {
                shard, result in
                switch result {
                case .failure(let failure): send(errorReply(for: failure), on: &shard)
                case .success(false): send(HookOperation.refuseWithoutPushKey(), on: &shard)
                case .success(true): execute(on: &shard)
                }
            }
        }
        if let name = operation.changedGuard { return changeHook(name, on: &shard) }
        let reply = operation.run(with: shard.hooks.service, in: &shard.store)
        if operation.writes { shard.hooks.wakeService() }
        shard.whenCommitted { shard, isCommitted in
            send(
                isCommitted || !operation.writes ? reply : errorReply(for: .diskFailed), on: &shard)
        }
    }

    private func changeHook(_ name: RecordName, on shard: inout Shard) {
        let usesReserve = operation.caller.principal == .system
        shard.changeGuard(name, by: operation.caller, usesReserve: usesReserve) { shard, stored in
            operation.decideChange(
                of: stored.value, drafted: stored.drafted, with: shard.hooks.service,
                in: &shard.store)
        } then: { shard, result in
            switch result {
            case .failure(let failure): send(errorReply(for: failure), on: &shard)
            case .success(let change):
                let reply = operation.reply(to: change, with: shard.hooks.service, in: &shard.store)
                // A new hook begins with the next millisecond, and the client's next write belongs to it.
                send(reply, notAtMs: reply.status == .created ? shard.turn.wallMs : nil, on: &shard)
            }
        }
    }

    private func send(
        _ reply: HookOperation.HTTPReply, notAtMs: Int64? = nil, on shard: inout Shard
    ) {
        guard shard.turn.wallMs != notAtMs else {
            return shard.runLater(onShard: 0) { send(reply, notAtMs: notAtMs, on: &$0) }
        }
        shard.run(onShard: clientShard) { shard in
            call.resume(on: &shard) { _ in
                guard reply.status != .noContent else { return call.reply(.noContent) }
                call.addHeader("Cache-Control", "no-store")
                if let error = reply.body.error {
                    throw RequestRefusal(status: reply.status, message: error)
                }
                call.reply(reply.status, body: reply.body.bytes, as: "application/json")
            }
        }
    }

    private func errorReply(for failure: GuardFailure) -> HookOperation.HTTPReply {
        (failure.refusal.status, .error(failure.refusal.message))
    }
}
