import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Pools
import Safety
import Storage
import Wire

/// What may delay or refuse a request before it is served: its token's signature, its payer's turn,
/// the node's check of its memory, and a write of another node that it has to see.
extension Shard {
    /// Whether a request has to wait until a worker has checked its token's signature.
    @inline(__always)
    mutating func awaitsSignature(_ connection: Connection, _ raw: RawSpan) -> Bool {
        guard accounts.signatures != nil else { return false }
        return mustCheckSignature(connection, raw)
    }

    @inline(never)
    private mutating func mustCheckSignature(_ connection: Connection, _ raw: RawSpan) -> Bool {
        let request = unsafe http.request(raw)
        let place = request.tokenPlace ?? 0..<0
        return awaitsSignature(connection, ofToken: raw.extracting(place))
    }

    /// Charges a connection to the sender of its request. Only behind a proxy can that change once
    /// the sender has signed in.
    @inline(never) @discardableResult
    mutating func findPayer(of request: borrowing Request, on connection: Connection) -> Payer {
        guard !isLoading else { return payer(of: connection) }
        let sender = caller(of: request)
        // Another shard keeps the order of a connection's requests only if they have one payer.
        guard connection.pendingCount == 0 else {
            if sender.isSignedIn { replyMemory.payer = Payer(sender) }
            return replyMemory.payer
        }
        if sender.isSignedIn || isFromBackend(request) {
            setPayer(sender.isSignedIn ? Payer(sender) : .backend, of: connection)
            if !isProxied(connection) { connection.flags.remove(.needsPayer) }
        } else if isProxied(connection) || !payer(of: connection).isAddress {
            setPayer(.address(client(of: request, on: connection).network), of: connection)
            connection.flags.insert(.needsPayer)
        }
        replyMemory.payer = payer(of: connection)
        return replyMemory.payer
    }

    /// The error for work that `refusesForMemory`.
    public static var unexplainedMemory: StaticString {
        "The node uses more memory than it can account for: try again soon"
    }

    /// True: the request is answered. Operators, other nodes and logins are still served.
    @inline(never)
    mutating func refuseForMemory(
        _ route: Route, _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        switch route {
        case .health, .page, .login, .session, .logout, .revocation, .join, .filePiece: return false
        case .home where request.method != .post: return false
        default: if route.isForOperators { return false }
        }
        guard refusesForMemory(caller(of: request)) else { return false }
        if asksForStream(request) {
            postponeStream(
                connection, shape, .serviceUnavailable, ErrorText(Self.unexplainedMemory))
        } else {
            var writer = unsafe beginReply(connection, shape, .serviceUnavailable)
            HTTPReplyHead.field("Retry-After", "1", into: &writer)
            finishError(
                connection, shape, .serviceUnavailable, ErrorText(Self.unexplainedMemory), writer)
        }
        return true
    }

    /// Whether the request whose head was just parsed has to wait for its sender's turn. Where the
    /// sender was known before the head, `serve` has asked that.
    @inline(never)
    mutating func awaitsTurn(_ connection: Connection, _ raw: RawSpan) -> Bool {
        guard connection.flags.contains(.needsPayer) else { return false }
        let formerPayer = payer(of: connection)
        let payer = unsafe findPayer(of: http.request(raw), on: connection)
        if isProxied(connection) { return postponeInput(of: connection) }
        return payer != formerPayer && postponeInput(of: connection, isFirst: true)
    }

    /// Whether the request whose head is parsed has to wait for a write of another node, or was
    /// refused.
    @inline(never)
    mutating func awaitsWrite(_ connection: Connection, _ raw: RawSpan) -> Bool {
        if hasPendingLogWrite(connection) {
            let kind = pathKind(raw)
            guard http.head.method == .post, kind == .append || kind == .log else {
                return true
            }
        }
        let field = http.head.range(.xNeedletailToken)
        let stamp = field.flatMap {
            UInt64(String(decoding: raw.slice($0)))
        }
        if store.mapView != nil {
            // Another node may make the reply to a request about a log, which can't be kept for later.
            if connection.flags.contains(.defersReplies), pathKind(raw) == .log { return true }
            peers.passing.tokens[connection.number] = stamp.map { Stamp(rawValue: $0) }
        }
        let needsTable = listsUnknownTable(raw)
        let hasWaited = connection.flags.remove(.hasWrite) != nil
        guard !hasWaited, field != nil || needsTable else { return false }
        let isHead = http.head.method == .head
        if field != nil, stamp == nil {
            refuseRequest(
                connection, .badRequest,
                "X-Needletail-Token takes the value from the reply to a write",
                toHead: isHead, raw: raw)
            return true
        }
        let resume = suspend(connection, isHead: isHead)
        let proceed = { (shard: inout Shard) in
            guard needsTable else { return resume(&shard, nil) }
            let isWaiting = shard.afterAgreement { resume(&$0, $1 ? nil : Self.noMajority) }
            if !isWaiting { resume(&shard, Self.noMajority) }
        }
        guard let stamp else {
            proceed(&self)
            return true
        }
        askPeers(subject(ofToken: Stamp(rawValue: stamp))) { shard, result in
            if result != nil { return proceed(&shard) }
            resume(
                &shard,
                "This node cannot confirm that it has the write that X-Needletail-Token names")
        }
        return true
    }

    /// What the request whose head was just parsed is about.
    private func pathKind(_ raw: RawSpan) -> TablePath.Kind {
        let range = http.head.path
        let path = raw.slice(range)
        return TablePath.parse(path, scratch: http.scratch).kind
    }

    /// Whether the request is a strong read of many keys in a table that this node does not know. A
    /// write on another node may have just created the table.
    private mutating func listsUnknownTable(_ raw: RawSpan) -> Bool {
        let field = http.head.range(.xConsistency)
        guard field != nil || store.limits.isStrongByDefault, !isLoading else { return false }
        let wanted = field.flatMap {
            Request.consistency(raw.slice($0))
        }
        let path = http.head.path
        let parts = Array(raw.slice(path)).split(separator: UInt8(ascii: "/"))
        guard needsAgreement(nil, wanted ?? .inherited, isRead: true), let last = parts.last,
            parts.count <= 2,
            ["keys", "store", "count"].contains(where: { last.elementsEqual($0.utf8) })
        else { return false }
        let name = parts.count == 2 ? Array(parts[0]) : Array("\(TableName.defaultName)".utf8)
        return store.table(name.bytes, adding: false) == nil
    }

    /// Suspends a request, which stays in the input. The returned closure resumes it, or refuses it
    /// with a reason.
    private mutating func suspend(
        _ connection: Connection, isHead: Bool
    ) -> (inout Shard, StaticString?) -> Void {
        peers.leaseWaiters.lastWait += 1
        let index = connection.number
        let wait = ClusterWait.write(wait: peers.leaseWaiters.lastWait)
        awaitCluster(connection, wait)
        return { shard, refusal in
            guard let connection = shard.endWait(of: index, wait) else { return }
            connection.flags.insert(.hasWrite)
            guard let refusal else { return }
            shard.refuseRequest(connection, .serviceUnavailable, ErrorText(refusal), toHead: isHead)
        }
    }
}
