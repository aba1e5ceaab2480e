import Accounts
import Hooks
import HTTPAPI
import Identity
import Keyspace
import Machine
import Replication
import Storage
import Wire

/// `/hooks`, `/admin/hooks` and `/push-key`. A request is read here, and carried out on shard 0.
extension Shard {
    private static var hooksListed: Int { 100 }
    private static var hooksListedMax: Int { 1000 }
    private static var webhookSecretBytes: Int { 32 }

    @inline(never)
    mutating func routeHooks(
        _ route: Route, _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if isLoading { return replyLoading(line, shape) }
        let order: HookOrder
        do throws(RequestRefusal) {
            guard let read = try hookOrder(route, line, request, shape) else { return }
            order = read
        } catch {
            return replyError(line, shape, error.status, error.sentence)
        }
        if order.writes, let refusal = writeRefusal { return replyOutcome(line, shape, refusal) }
        // Later requests of the connection must see the result.
        line.flags.insert(.servesManyKeys)
        let (ticket, home) = (awaitAnswer(line, shape), number)
        run(on: 0) { shard in
            shard.carryOut(order) { shard, answer in
                shard.run(on: home) { $0.replyHooks(answer, ticket: ticket) }
            }
        }
    }

    /// nil: the request has been answered.
    private mutating func hookOrder(
        _ route: Route, _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) throws(RequestRefusal) -> HookOrder? {
        let pushIsOff = RequestRefusal(
            status: .notImplemented, sentence: "Web Push is off: start the node with --push-contact"
        )
        if route == .pushKey {
            guard hooks.pushContact != nil else { throw pushIsOff }
            return HookOrder(verb: .pushKey, id: [], asker: .nobody, isOfAll: false)
        }
        let (authorization, apiKey) = unsafe (
            request.field(.authorization), request.field(.xAPIKey)
        )
        let caller = unsafe accounts.authenticator.caller(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000,
            owners: store.owners)
        guard case .user(let principal) = caller else {
            throw RequestRefusal(status: .unauthorized, sentence: tokenRefusal(request))
        }
        let (asker, isOfAll) = (
            credential(of: caller).asker, route == .allHooks || route == .anyHook
        )
        let start = isOfAll ? "/admin/hooks/".utf8.count : "/hooks/".utf8.count
        let name = unsafe Array(request.rawPath.dropFirst(start))
        let isList = route == .hooks || route == .allHooks
        var order = HookOrder(
            verb: .get,
            id: isOfAll ? (isList ? [] : name) : HookRecord.id(principal.user, isList ? [] : name),
            asker: asker, isOfAll: isOfAll)
        guard isList || isOfAll || HookBody.isName(name) else {
            throw RequestRefusal(
                status: .badRequest, sentence: "A hook's name is 1 to 64 of A-Z a-z 0-9 . _ -")
        }
        if isList { order.verb = try hookListing(request) }
        if request.method == .delete { order.verb = .delete }
        guard request.method == .put || request.method == .post else { return order }
        guard let body = accountBody(line, request, shape, bytesMax: HookBody.bytesMax) else {
            return nil
        }
        // For an API key, the login's identifier is the key's own.
        let isKey = principal.login == principal.credential && principal.login != principal.user
        let maker = Hook.Maker(
            user: principal.user, apiKey: isKey ? principal.credential : nil,
            rights: asker.rights.rawValue, grants: store.topicLists(of: asker),
            era: hooks.credentials.ends.era(of: principal.user))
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
            throw RequestRefusal(status: .badRequest, sentence: ErrorText(error.sentence))
        }
        throw pushIsOff
    }

    private func hookListing(_ request: borrowing Request) throws(RequestRefusal) -> HookOrder.Verb
    {
        var (after, limit): ([UInt8], Int?) = ([], Self.hooksListed)
        let all = unsafe request.bytes.bytes
        var items = request.queryItems
        while let item = items.next(in: all) {
            if QueryName.isNamed(all.slice(item.name), "limit") {
                limit = AccountBody.number(all.slice(item.value))
            } else {
                after = unsafe Array(request.bytes[Int(item.value.start)..<Int(item.value.end)])
            }
        }
        guard let limit, (1...Self.hooksListedMax).contains(limit), after.count < 128 else {
            throw RequestRefusal(
                status: .badRequest, sentence: "limit is 1 to 1000, and cursor the next of a page")
        }
        return .list(after: after, limit: limit)
    }

    private mutating func replyHooks(_ answer: HookOrder.Answer, ticket: UInt64) {
        deliver(ticket) { shard, line, shape in
            line.flags.remove(.servesManyKeys)
            guard answer.status == .noContent else {
                return unsafe answer.body.withUnsafeBytes {
                    unsafe shard.replyAnswer(
                        line, shape, answer.status, tag: nil, AnswerExtras(noStore: true), $0)
                }
            }
            var writer = shard.beginReply(line, shape, .noContent)
            HTTPReplyHead.finish(into: &writer)
            shard.commit(line, writer)
        }
    }

    // MARK: On shard 0

    /// Calls `then` once what the answer reveals is safe, and the other nodes have it.
    private mutating func carryOut(
        _ order: HookOrder, _ then: @escaping (inout Shard, HookOrder.Answer) -> Void
    ) {
        if isLoading {
            return then(&self, HookOrder.error(.serviceUnavailable, "The node is still loading"))
        }
        let needsKey =
            switch order.verb {
            case .pushKey: true
            case .put(let hook): hook.isPush
            default: false
            }
        if needsKey, store.record(.pushKey) == nil {
            return makePushKey { shard, refusal in
                guard let refusal else { return shard.carryOut(order, then) }
                then(&shard, HookOrder.error(.serviceUnavailable, refusal))
            }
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

    /// Browsers are tied to the key. So only the home makes it, with a majority, and it is synced.
    private mutating func makePushKey(_ then: @escaping (inout Shard, StaticString?) -> Void) {
        withMajority { shard, hasMajority in
            guard hasMajority else { return then(&shard, Self.noMajority) }
            while shard.store.record(.pushKey) == nil {
                guard let key = WebPush.Key(secret: Randomness.bytes(WebPush.Key.secretBytes))
                else { continue }
                guard shard.store.write(.pushKey, key.secret).isStored else {
                    return then(&shard, "The key for Web Push could not be stored: see /ready")
                }
            }
            shard.store.syncBeforeRevealing()
            shard.afterReceipts { then(&$0, $1.isMajority ? nil : Self.unconfirmed) }
        }
    }
}
