import Accounts
import Cluster
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// What may delay or refuse a request before it is served: its token's signature, its tenant's
/// turn, the node's check of its memory, and a write of another node that it has to see.
public enum Admission {
    /// Whether a request has to wait until a worker has checked its token's signature.
    @inline(never)
    static func mustWaitForSignature(
        _ connection: Connection, _ raw: RawSpan, on shard: inout Shard
    ) -> Bool {
        let tokenRange = unsafe shard[.http].heads.request(raw).tokenRange ?? 0..<0
        return shard.mustWaitForSignatureCheck(connection, ofToken: raw.extracting(tokenRange))
    }

    /// Charges a connection to the sender of its request. Only behind a proxy can that change once
    /// the sender has signed in.
    @inline(never) @discardableResult
    static func resolveTenant(
        of request: borrowing Request, for connection: Connection, on shard: inout Shard
    ) -> Tenant {
        guard !shard.isLoading else { return shard.tenant(of: connection) }
        let sender = Authorization.caller(of: request, on: &shard)
        // Another shard keeps the order of a connection's requests only if they have one tenant.
        guard connection.pendingCount == 0 else {
            return sender.isSignedIn ? Tenant(sender) : shard.tenant(of: connection)
        }
        if sender.isSignedIn || shard[.routes].isFromBackend(request, atMs: shard.turn.wallMs) {
            shard.setTenant(sender.isSignedIn ? Tenant(sender) : .backend, of: connection)
            if !shard.isFromTrustedProxy(connection) { connection.settleTenant() }
        } else if shard.isFromTrustedProxy(connection) || !shard.tenant(of: connection).isAddress {
            shard.setTenant(
                .address(shard.clientNetwork(of: request, on: connection)), of: connection)
            connection.expectTenant()
        }
        return shard.tenant(of: connection)
    }

    /// The error for work that is refused for lack of memory (`isRefusedForMemory`).
    public static var outOfMemory: StaticString {
        "The node is about to run out of memory: try again soon"
    }

    /// For a node that is not ready to serve, or short of memory. True: the request is answered.
    @inline(never)
    static func refuseIfUnable(
        toServe route: Route, for connection: Connection, request: borrowing Request,
        format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        // Probes and other nodes are still served.
        if route == .health || route == .ready || route == .join { return false }
        if let reason = shard.notReadyReason {
            switch route {
            case .subscribe, .subscribeKey, .subscribeTable, .privateStream, .privateStreams:
                // A WebSocket is opened and then closed, as in a drain.
                guard request.webSocketHandshake == .none else { break }
                shard.drainParentSession(of: connection)
                connection.refuseStreamForNow(
                    format, .unavailable(ErrorText(reason.message)), on: &shard)
                return true
            case _ where route == .publish || reason == .wrongData:
                connection.replyNotReady(format, reason, on: &shard)
                return true
            default: break
            }
        }
        return refuseIfOverMemory(connection, request: request, format: format, on: &shard)
    }

    /// True: the request is answered.
    static func refuseIfOverMemory(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        guard shard.isRefusedForMemory(Authorization.caller(of: request, on: &shard)) else {
            return false
        }
        if request.asksForStream(scratch: shard.requestScratch) {
            connection.refuseStreamForNow(format, .unavailable(ErrorText(outOfMemory)), on: &shard)
        } else {
            connection.replyUnavailable(format, ErrorText(outOfMemory), on: &shard)
        }
        return true
    }

    /// Whether the request whose head was just parsed has to wait for its sender's turn. Where the
    /// sender was known before the head, `Shard.serveInput` has asked that.
    @inline(never)
    static func mustWaitForTurn(_ connection: Connection, _ raw: RawSpan, on shard: inout Shard)
        -> Bool
    {
        guard connection.flags.contains(.needsTenant) else { return false }
        let formerTenant = shard.tenant(of: connection)
        let tenant = unsafe resolveTenant(
            of: shard[.http].heads.request(raw), for: connection, on: &shard)
        if shard.isFromTrustedProxy(connection) {
            return shard.postponeInputIfNeeded(raw, of: connection)
        }
        return tenant != formerTenant
            && shard.postponeInputIfNeeded(raw, of: connection, isFirst: true)
    }

    /// Whether the request whose head is parsed has to wait for a write of another node, or was
    /// refused.
    @inline(never)
    static func mustWaitForRemoteWrite(
        _ connection: Connection, _ raw: RawSpan, on shard: inout Shard
    ) -> Bool {
        let request = unsafe shard[.http].heads.request(raw)
        let scratch = shard.requestScratch
        if shard.hasPendingOrderedWrite(connection),
            !request.isOrderedWrite(in: &shard.store, scratch: scratch)
        {
            return true
        }
        let field = shard[.http].heads.current.valueRange(of: .xNeedletailToken)
        let stamp = field.flatMap { UInt64(String(decoding: raw.slice($0))) }
        if shard.store.mapView != nil {
            // Another node may make the reply to a request about a log, which can't be kept for later.
            if connection.flags.contains(.defersReplies),
                TablePath.parse(request.path, scratch: scratch).kind == .log
            {
                return true
            }
            let token = stamp.map { Stamp(rawValue: $0) }
            // A replica may still wait for the earlier token, and this request would overtake it.
            if let earlier = shard.consistencyToken(of: connection), earlier != token,
                connection.pendingCount > 0
            {
                return true
            }
            shard.peers.forwarding.requestDidArrive(onConnection: connection.number, token: token)
        }
        // A write on another node may have just created the table.
        let needsTable =
            (request.value(of: .xConsistency) != nil || shard.store.limits.isStrongByDefault)
            && !shard.isLoading
            && shard.needsConsensus(
                table: nil, requested: request.consistency ?? .inherited, isRead: true)
            && request.listsUnknownTable(in: &shard.store)
        let hasWaited = connection.takeAwaitedWrite()
        guard !hasWaited, field != nil || needsTable else { return false }
        let isHead = request.method == .head
        if field != nil, stamp == nil {
            connection.refuseRequest(
                .badRequest, "X-Needletail-Token takes the value from the reply to a write",
                toHead: isHead, raw: raw, on: &shard)
            return true
        }
        // The body arrives meanwhile, and a proxy's HTTP/2 stream has counted as a backend so far.
        if shard.isFromTrustedProxy(connection) {
            resolveTenant(of: request, for: connection, on: &shard)
        }
        let resume = suspendRequest(connection, isHead: isHead, on: &shard)
        let proceed = { (shard: inout Shard) in
            guard needsTable else { return resume(&shard, nil) }
            let isWaiting = shard.afterReadBarrier { resume(&$0, $1 ? nil : Shard.noMajority) }
            if !isWaiting { resume(&shard, Shard.noMajority) }
        }
        guard let stamp else {
            proceed(&shard)
            return true
        }
        shard.queryPeers(shard.peerQuerySubject(ofToken: Stamp(rawValue: stamp))) { shard, result in
            if result != nil { return proceed(&shard) }
            resume(&shard, Shard.unconfirmedToken)
        }
        return true
    }

    /// Suspends a request, which stays in the input. The returned closure resumes it, or refuses it
    /// with a reason.
    private static func suspendRequest(
        _ connection: Connection, isHead: Bool, on shard: inout Shard
    ) -> (
        inout Shard, StaticString?
    ) -> Void {
        let index = connection.number
        let wait = shard.makeWriteWait()
        shard.pauseForCluster(connection, until: wait)
        return { shard, refusal in
            guard let connection = shard.endClusterWait(ofConnection: index, wait: wait) else {
                return
            }
            connection.didAwaitWrite()
            guard let refusal else { return }
            connection.refuseRequest(
                .serviceUnavailable, ErrorText(refusal), toHead: isHead, on: &shard)
        }
    }
}

extension Request {
    /// Whether it queues behind earlier ordered writes of its key.
    fileprivate func isOrderedWrite(in store: inout Store, scratch: ByteWriter) -> Bool {
        let path = TablePath.parse(path, scratch: scratch)
        if method == .post { return path.kind == .append || path.kind == .log }
        guard path.kind == .key, method == .put || method == .patch || method == .delete,
            let table = store.table(path.table, adding: false)
        else { return false }
        return store.isOrdered(table)
    }

    /// Whether it is about many keys in a table that this node does not know.
    fileprivate func listsUnknownTable(in store: inout Store) -> Bool {
        let parts = Array(path).split(separator: UInt8(ascii: "/"))
        guard let last = parts.last, parts.count <= 2,
            ["keys", "store", "count"].contains(where: { last.elementsEqual($0.utf8) })
        else { return false }
        let name = parts.count == 2 ? Array(parts[0]) : Array("\(TableName.defaultName)".utf8)
        return store.table(name.bytes, adding: false) == nil
    }
}
