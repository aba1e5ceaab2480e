import Accounts
import HTTPAPI
import HTTPServer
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
    private static let listLimitDefault = 100
    private static let listLimitMax = 1000
    private static let webhookSecretBytes = 32

    static func serve(
        _ route: Route, for connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        let operation: HookOperation
        do throws(RequestRefusal) {
            guard
                let parsed = try parseOperation(
                    route, for: connection, request: request, format: format, on: &shard)
            else {
                return
            }
            operation = parsed
        } catch {
            return connection.replyError(format, error.status, message: error.message, on: &shard)
        }
        if operation.writes, let refusal = shard.writeRefusal {
            return unsafe connection.replyOutcome(format, refusal, on: &shard)
        }
        // Later requests of the connection must see the result.
        guard
            let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format, pauses: true)
        else {
            return
        }
        let home = shard.shardIndex
        let author = shard.author(of: operation.caller)
        shard.run(onShard: 0) { shard in
            execute(operation, by: author, on: &shard) { shard, reply in
                shard.run(onShard: home) { sendReply(reply, ticket: ticket, on: &$0) }
            }
        }
    }

    /// nil: the request has been answered.
    private static func parseOperation(
        _ route: Route, for connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) throws(RequestRefusal) -> HookOperation? {
        let pushIsOff = RequestRefusal(
            status: .notImplemented, message: "Web Push is off: start the node with --push-contact"
        )
        if route == .pushKey {
            guard shard.hooks.pushContact != nil else { throw pushIsOff }
            return HookOperation(verb: .pushKey, id: [], caller: .nobody, isOfAll: false)
        }
        let authentication = Authorization.authenticate(of: request, on: &shard)
        guard case .user(let principal) = authentication else {
            throw RequestRefusal(
                status: .unauthorized, message: Authorization.tokenRefusal(request, on: &shard))
        }
        let caller = shard.credential(of: authentication).caller(atMs: shard.turn.wallMs)
        let isOfAll = route == .allHooks || route == .anyHook
        let start = isOfAll ? "/admin/hooks/".utf8.count : "/hooks/".utf8.count
        let name = Array(request.path.extracting(droppingFirst: start))
        let isList = route == .hooks || route == .allHooks
        let hookName = isList ? [] : name
        var operation = HookOperation(
            verb: .get,
            id: isOfAll ? hookName : HookRecord.id(user: principal.user, name: hookName),
            caller: caller, isOfAll: isOfAll)
        guard isList || isOfAll || HookBody.isValidName(name) else {
            throw RequestRefusal(
                status: .badRequest, message: "A hook name must be 1 to 64 of A-Z a-z 0-9 . _ -")
        }
        if isList { operation.verb = try parseListQuery(request, on: &shard) }
        if request.method == .delete { operation.verb = .delete }
        guard request.method == .put || request.method == .post else { return operation }
        guard
            let body = SignupRoutes.requireJSONBody(
                connection, request: request, format: format, bytesMax: HookBody.bytesMax,
                on: &shard)
        else {
            return nil
        }
        // For an API key, the login's identifier is the key's own.
        let isKey = principal.login == principal.credential && principal.login != principal.user
        let session = principal.credential == principal.user ? principal.login : principal.user
        var creator = Hook.Creator(
            user: principal.user, apiKey: isKey ? principal.credential : nil,
            rights: caller.rights.rawValue, grants: shard.store.topicLists(of: caller),
            era: shard.hooks.credentials.revocations.currentEra(
                of: principal.user, session: session, isPrivileged: caller.isPrivileged,
                nowS: UInt64(shard.turn.wallMs / 1000)))
        if session != principal.user { creator.session = session }
        // Another shard may have revoked the token since it was checked. The hook would then have
        // the era after that revocation, and outlive it.
        guard case .user = Authorization.authenticate(of: request, on: &shard) else {
            throw RequestRefusal(
                status: .unauthorized, message: Authorization.tokenRefusal(request, on: &shard))
        }
        do throws(HookFault) {
            guard request.method == .put else {
                let (log, offset) = try HookBody.parseSeenRequest(body)
                operation.verb = .markSeen(log, offset)
                return operation
            }
            let hook = try HookBody.parseHook(
                body, by: creator, secret: Randomness.bytes(webhookSecretBytes))
            operation.verb = .put(hook)
            if !hook.isPush || shard.hooks.pushContact != nil {
                try shard.hooks.rules.validate(hook)
                return operation
            }
        } catch {
            throw RequestRefusal(status: .badRequest, message: ErrorText(error.message))
        }
        throw pushIsOff
    }

    private static func parseListQuery(_ request: borrowing Request, on shard: inout Shard)
        throws(RequestRefusal) -> HookOperation.Verb
    {
        var (after, limit): ([UInt8], Int?) = ([], listLimitDefault)
        var owner: [UInt8]?
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            if QueryName.isNamed(all.slice(item.name), "limit") {
                limit = WholeNumber.parse(all.slice(item.value))
            } else if QueryName.isNamed(all.slice(item.name), "owner") {
                var name = shard.requestScratch
                guard PercentEncoding.decode(all.slice(item.value), as: .query, into: &name) != nil
                else {
                    throw RequestRefusal(status: .badRequest, message: .badEscape)
                }
                owner = Array(name.bytes())
            } else {
                after = Array(request.slice(item.value))
            }
        }
        guard let limit, (1...listLimitMax).contains(limit), after.count < 128 else {
            throw RequestRefusal(
                status: .badRequest,
                message: "limit must be 1 to 1000, and cursor a page's next field")
        }
        return .list(after: after, limit: limit, owner: owner)
    }

    private static func sendReply(
        _ reply: HookOperation.HTTPReply, ticket: UInt64, on shard: inout Shard
    ) {
        shard.deliverReplyInOrder(ticket) { shard, connection, format in
            guard reply.status == .noContent else {
                let extras = ReplyExtras.uncached
                return connection.replyBody(
                    format, status: reply.status, extras: extras, body: reply.body, on: &shard)
            }
            var writer = unsafe connection.beginReply(format, .noContent, on: &shard)
            HTTPReplyHead.writeEnd(into: &writer)
            shard.commitOutput(connection, from: writer)
        }
    }

    // MARK: On shard 0

    private typealias Completion = (inout Shard, HookOperation.HTTPReply) -> Void

    /// Calls `then` once what the reply reveals is safe.
    private static func execute(
        _ operation: HookOperation, by author: Author, on shard: inout Shard,
        then: @escaping Completion
    ) {
        if shard.isLoading {
            return then(
                &shard, HookOperation.errorReply(.serviceUnavailable, "The node is still loading"))
        }
        if operation.needsMissingPushKey(in: &shard.store) {
            let decide: Shard.GuardDecision<Void> = { _, stored in
                (HookOperation.decidePushKey(stored: stored.value), ())
            }
            let name = HookRecord.pushKey.recordName
            return shard.changeGuard(name, by: nil, usesReserve: true, decide: decide) {
                shard, result in
                if case .failure(let failure) = result {
                    return then(&shard, errorReply(for: failure))
                }
                execute(operation, by: author, on: &shard, then: then)
            }
        }
        guard operation.continuePreparing(with: shard.hooks.service, in: &shard.store) else {
            return shard.runLater(onShard: 0) {
                execute(operation, by: author, on: &$0, then: then)
            }
        }
        var operation = operation
        operation.resolveID(with: shard.hooks.service, in: &shard.store)
        if let name = operation.changedGuard {
            return changeHook(name, by: operation, author: author, on: &shard, then: then)
        }
        let reply = operation.run(with: shard.hooks.service, in: &shard.store)
        if operation.writes { shard.hooks.wakeService() }
        shard.whenCommitted { [writes = operation.writes] shard, isCommitted in
            then(&shard, isCommitted || !writes ? reply : errorReply(for: .diskFailed))
        }
    }

    private static func changeHook(
        _ name: RecordName, by operation: HookOperation, author: Author, on shard: inout Shard,
        then: @escaping Completion
    ) {
        let usesReserve = operation.caller.principal == .system
        shard.changeGuard(name, by: author, usesReserve: usesReserve) { shard, stored in
            operation.decideChange(
                of: stored.value, drafted: stored.drafted, with: shard.hooks.service,
                in: &shard.store)
        } then: { shard, result in
            switch result {
            case .failure(let failure): then(&shard, errorReply(for: failure))
            case .success(let change):
                let reply = operation.reply(to: change, with: shard.hooks.service, in: &shard.store)
                guard reply.status == .created else { return then(&shard, reply) }
                // A new hook begins with the next millisecond, and the client's next write belongs to it.
                afterMillisecond(shard.turn.wallMs, on: &shard) { then(&$0, reply) }
            }
        }
    }

    private static func afterMillisecond(
        _ timeMs: Int64, on shard: inout Shard, _ step: @escaping (inout Shard) -> Void
    ) {
        guard shard.turn.wallMs == timeMs else { return step(&shard) }
        shard.runLater(onShard: 0) { afterMillisecond(timeMs, on: &$0, step) }
    }

    private static func errorReply(for failure: GuardFailure) -> HookOperation.HTTPReply {
        (failure.refusal.status, .error(failure.refusal.message))
    }
}
