import Accounts
import HookDelivery
import Hooks
import HTTPAPI
import Identity
import Keyspace
import Machine
import Replication
import Safety
import Storage
import Wire

/// `/hooks`, `/admin/hooks` and `/push-key`. A request is read here, and carried out on shard 0.
extension Shard {
    private static var hooksListed: Int { 100 }
    private static var hooksListedMax: Int { 1000 }
    private static var webhookSecretBytes: Int { 32 }

    @inline(never)
    mutating func routeHooks(
        _ route: Route, _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if isLoading { return replyLoading(connection, shape) }
        let order: HookOrder
        do throws(RequestRefusal) {
            guard let read = try hookOrder(route, connection, request, shape) else { return }
            order = read
        } catch {
            return replyError(connection, shape, error.status, error.message)
        }
        if order.writes, let refusal = writeRefusal {
            return unsafe replyOutcome(connection, shape, refusal)
        }
        // Later requests of the connection must see the result.
        guard let ticket = awaitAnswerOrRefuse(connection, shape, pauses: true) else { return }
        let home = number
        run(on: 0) { shard in
            shard.carryOut(order) { shard, answer in
                shard.run(on: home) { $0.replyHooks(answer, ticket: ticket) }
            }
        }
    }

    /// nil: the request has been answered.
    private mutating func hookOrder(
        _ route: Route, _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) throws(RequestRefusal) -> HookOrder? {
        let pushIsOff = RequestRefusal(
            status: .notImplemented, message: "Web Push is off: start the node with --push-contact"
        )
        if route == .pushKey {
            guard hooks.pushContact != nil else { throw pushIsOff }
            return HookOrder(verb: .pushKey, id: [], caller: .nobody, isOfAll: false)
        }
        let authentication = authenticate(of: request)
        guard case .user(let principal) = authentication else {
            throw RequestRefusal(status: .unauthorized, message: tokenRefusal(request))
        }
        let caller = credential(of: authentication).caller(atMs: turn.wallMs)
        let isOfAll = route == .allHooks || route == .anyHook
        let start = isOfAll ? "/admin/hooks/".utf8.count : "/hooks/".utf8.count
        let name = Array(request.path.extracting(droppingFirst: start))
        let isList = route == .hooks || route == .allHooks
        let hookName = isList ? [] : name
        var order = HookOrder(
            verb: .get, id: isOfAll ? hookName : HookRecord.id(principal.user, hookName),
            caller: caller, isOfAll: isOfAll)
        guard isList || isOfAll || HookBody.isName(name) else {
            throw RequestRefusal(
                status: .badRequest, message: "A hook name must be 1 to 64 of A-Z a-z 0-9 . _ -")
        }
        if isList { order.verb = try hookListing(request) }
        if request.method == .delete { order.verb = .delete }
        guard request.method == .put || request.method == .post else { return order }
        guard let body = accountBody(connection, request, shape, bytesMax: HookBody.bytesMax) else {
            return nil
        }
        // For an API key, the login's identifier is the key's own.
        let isKey = principal.login == principal.credential && principal.login != principal.user
        let session = principal.credential == principal.user ? principal.login : principal.user
        var maker = Hook.Maker(
            user: principal.user, apiKey: isKey ? principal.credential : nil,
            rights: caller.rights.rawValue, grants: store.topicLists(of: caller),
            era: hooks.credentials.ends.era(
                of: principal.user, session: session, isPrivileged: caller.isPrivileged,
                nowS: UInt64(turn.wallMs / 1000)))
        if session != principal.user { maker.session = session }
        // Another shard may have revoked the token since it was checked. The hook would then have
        // the era after that revocation, and outlive it.
        guard case .user = self.authenticate(of: request) else {
            throw RequestRefusal(status: .unauthorized, message: tokenRefusal(request))
        }
        do throws(HookFault) {
            guard request.method == .put else {
                let (log, offset) = try HookBody.seen(body)
                order.verb = .see(log, offset)
                return order
            }
            let hook = try HookBody.hook(
                body, by: maker, secret: Randomness.bytes(Self.webhookSecretBytes))
            order.verb = .put(hook)
            if !hook.isPush || hooks.pushContact != nil {
                try hooks.rules.check(hook)
                return order
            }
        } catch {
            throw RequestRefusal(status: .badRequest, message: ErrorText(error.message))
        }
        throw pushIsOff
    }

    private func hookListing(_ request: borrowing Request) throws(RequestRefusal) -> HookOrder.Verb
    {
        var (after, limit): ([UInt8], Int?) = ([], Self.hooksListed)
        var owner: [UInt8]?
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            if QueryName.isNamed(all.slice(item.name), "limit") {
                limit = WholeNumber.parse(all.slice(item.value))
            } else if QueryName.isNamed(all.slice(item.name), "owner") {
                var name = http.scratch
                guard Percent.decode(all.slice(item.value), as: .query, into: &name) != nil else {
                    throw RequestRefusal(status: .badRequest, message: .badEscape)
                }
                owner = Array(name.bytes())
            } else {
                after = Array(request.slice(item.value))
            }
        }
        guard let limit, (1...Self.hooksListedMax).contains(limit), after.count < 128 else {
            throw RequestRefusal(
                status: .badRequest,
                message: "limit must be 1 to 1000, and cursor a page's next field")
        }
        return .list(after: after, limit: limit, owner: owner)
    }

    private mutating func replyHooks(_ answer: HookOrder.HTTPReply, ticket: UInt64) {
        deliverInOrder(ticket) { shard, connection, shape in
            guard answer.status == .noContent else {
                let extras = AnswerExtras(noStore: true)
                return shard.replyBody(connection, shape, answer.status, extras, answer.body)
            }
            var writer = unsafe shard.beginReply(connection, shape, .noContent)
            HTTPReplyHead.finish(into: &writer)
            shard.commit(connection, writer)
        }
    }

    // MARK: On shard 0

    /// Calls `then` once what the answer reveals is safe, and the other nodes have it.
    private mutating func carryOut(
        _ order: HookOrder, _ then: @escaping (inout Shard, HookOrder.HTTPReply) -> Void
    ) {
        if isLoading {
            return then(&self, HookOrder.error(.serviceUnavailable, "The node is still loading"))
        }
        if order.lacksPushKey(&store) {
            return makePushKey { shard, refusal in
                guard let refusal else { return shard.carryOut(order, then) }
                then(&shard, HookOrder.error(.serviceUnavailable, refusal))
            }
        }
        guard order.prepare(hooks.service, &store) else {
            return runLater(on: 0) { $0.carryOut(order, then) }
        }
        let answer = order.run(hooks.service, &store)
        if order.writes { hooks.call() }
        let wroteMs = turn.wallMs
        func finish(_ shard: inout Shard) {
            // A new hook begins with the next millisecond, and the client's next write belongs to it.
            if answer.status == .created, shard.turn.wallMs == wroteMs {
                return shard.runLater(on: 0, finish)
            }
            guard order.writes, answer.status.rawValue < 300 else { return then(&shard, answer) }
            shard.afterReceipts { shard, _ in then(&shard, answer) }
        }
        whenCommitted { shard, isCommitted in
            if isCommitted || !order.writes { return finish(&shard) }
            then(&shard, HookOrder.error(.serviceUnavailable, "The disk has failed: see /ready"))
        }
    }

    /// Browsers are tied to the key. So only the leader makes it, with a majority, and it is
    /// synced.
    private mutating func makePushKey(_ then: @escaping (inout Shard, StaticString?) -> Void) {
        withMajority { shard, hasMajority in
            guard hasMajority else { return then(&shard, Self.noMajority) }
            guard shard.store.makePushKey() else {
                return then(&shard, "The key for Web Push could not be stored: see /ready")
            }
            shard.store.syncBeforeRevealing()
            shard.afterReceipts { then(&$0, $1.isMajority ? nil : Self.unconfirmed) }
        }
    }
}
