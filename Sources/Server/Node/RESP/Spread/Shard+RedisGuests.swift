import Cluster
import Keyspace
import RedisCommands
import Replication
import Storage
import Synchronization
import Wire

/// The replica's side: a guest runs the commands of a client of another node, as any session does.
extension Shard {
    mutating func introduction(_ settings: GuestSettings, of line: Line) -> [UInt8] {
        var packer = Packer()
        pack(settings.asker, into: &packer)
        pack(table: settings.table, into: &packer)
        packer.put(settings.version)
        packer.put(settings.readsLocally)
        packer.put(settings.tracking != .off)
        packer.put(unsafe line.resp?.pointee.isTrusted ?? false)
        packer.put(unsafe line.resp?.pointee.address ?? "")
        return packer.bytes
    }

    mutating func acceptRedisGuest(_ flow: Flow, _ first: [UInt8]) {
        var from = Unpacker(first)
        guard store.mapView != nil || flow.peer == store.outbox.origin,
            let asker = takeAsker(&from, for: flow), let table = takeTable(&from, adding: true),
            let line = admitGuest(on: flow)
        else { return refuse(flow) }
        let session = unsafe makeSession(line, allowsInline: false)
        line.session = unsafe .resp(session)
        unsafe session.pointee.refusedGroups = []
        unsafe session.pointee.context.asker = asker
        unsafe session.pointee.context.table = table
        unsafe session.pointee.context.version = from.take(UInt8.self)
        unsafe session.pointee.readsLocally = from.takeFlag()
        if from.takeFlag() {
            nodeState.redisAdmin.hasSelectedByName.store(
                true, ordering: .sequentiallyConsistent)
        }
        unsafe session.pointee.isTrusted = from.takeFlag()
        unsafe session.pointee.address = from.takeText()
        unsafe applyLogin(line, &session.pointee)
        flow.handler = { shard, _, event in
            guard case .message(let error, GuestTalk.unblockTag) = event else {
                return shard.guest(line, takes: event)
            }
            _ = shard.unblock(
                line, error: error.isEmpty ? nil : String(decoding: error, as: UTF8.self))
        }
    }

    /// Bounces a command about a group that this node does not serve. nil: the command runs.
    mutating func takeAsGuest(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ facts: CommandFacts,
        _ words: RESPWords, _ use: SpreadUse
    ) -> HookVerdict? {
        if facts.command == .echo { return unsafe takeTalk(line, session, words) }
        var groups = GroupSet.all
        switch use {
        case .slot(let slot): groups = GroupSet(group: slot.group)
        case .slots:
            let table = unsafe session.pointee.context.table
            groups = GroupSet(group: unsafe store.group(of: words[1], in: table))
        case .none, .everything, .refused: break
        }
        let refused = unsafe session.pointee.refusedGroups ?? []
        let isServed = groups == .all || groups.isSubset(of: store.mapView?.served ?? .all)
        guard isServed, refused != .all, groups == .all || !groups.isSubset(of: refused) else {
            // The commands around a transaction must not bounce without it.
            if [.multi, .unwatch, .client].contains(facts.command) { return nil }
            unsafe session.pointee.refusedGroups = refused.union(groups)
            return unsafe refuse(session, GuestTalk.elsewhere)
        }
        return unsafe coverLedGroups(line, session, facts, words)
    }

    private mutating func takeTalk(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords
    ) -> HookVerdict {
        if unsafe words[1].isOption("catch-up") {
            guard let answer = awaitPassedReply(line, pauses: true) else { return .isAnswered }
            let id = unsafe session.pointee.id
            catchUp { shard, hasAll in
                if !hasAll, let session = unsafe line.resp, unsafe session.pointee.id == id {
                    unsafe session.pointee.refusedGroups = .all
                }
                answer(&shard, RESPText.ok)
            }
            return .isAnswered
        }
        guard let groups = unsafe UInt128(String(decoding: words[1], as: UTF8.self)) else {
            unsafe session.pointee.refusedGroups = []
            return unsafe refuse(session, RESPText.ok)
        }
        if store.mapView?.primaryGroups.rawValue == groups {
            return unsafe refuse(session, RESPText.ok)
        }
        unsafe session.pointee.refusedGroups = .all
        return unsafe refuse(session, GuestTalk.elsewhere)
    }

    /// Calls `step` once this node has every write that a living member has acknowledged. After a
    /// move many guests ask at once, so they share the queries.
    private mutating func catchUp(_ step: @escaping (inout Shard, Bool) -> Void) {
        unsafe resp.catchUps.append(step)
        if unsafe resp.catchUps.count == 1 { askForAllWrites() }
    }

    private mutating func askForAllWrites() {
        let count = unsafe resp.catchUps.count
        askPeers(.allWrites) { shard, result in
            let steps = unsafe shard.resp.catchUps.prefix(count)
            for step in steps { step(&shard, result != nil) }
            unsafe shard.resp.catchUps.removeFirst(count)
            if unsafe !shard.resp.catchUps.isEmpty { shard.askForAllWrites() }
        }
    }

    /// The node stops. The client's node learns which commands have not run.
    mutating func dismissGuest(_ line: Line) {
        guard !line.flags.contains(.closeAfterReply) else { return }
        _ = unblock(line, error: Self.notHereReply)
        line.flags.remove(.waiting)
        push(to: line) { out in unsafe GuestTalk.farewell.withUnsafeBytes { unsafe out.add($0) } }
        line.flags.insert(.closeAfterReply)
    }

    // MARK: A new map

    mutating func adoptForRedis(replacing old: MapView?) {
        guard let mapView = store.mapView else { return }
        if !(old?.served ?? .all).isSubset(of: mapView.served)
            || old?.map.exceptions != mapView.map.exceptions
        {
            forgetTracked()
            for client in unsafe resp.waiting.all { releaseIfMoved(client) }
        }
        let changed = GroupSet { old?.firstReplica(of: $0) != mapView.firstReplica(of: $0) }
        if !changed.isEmpty { noteNewPrimaries(of: changed) }
    }

    /// Ends the wait of a client whose key this node no longer serves. A guest's command is then
    /// sent to the new replica.
    mutating func releaseIfMoved(_ client: WaitingClients.Client) {
        let hasMoved = client.keys.contains { key in
            unsafe key.name.withUnsafeBytes { unsafe store.place(of: $0, in: key.table) } != .here
        }
        guard hasMoved else { return }
        let ticket = client.ticket
        runLater(on: client.asker) { shard in
            guard let line = shard.line(of: ticket) else { return }
            _ = shard.unblock(line, error: Self.notHereReply)
        }
    }
}
