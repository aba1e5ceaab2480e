import Cluster
import RedisCommands
import Replication
import Safety
import Storage
import Synchronization
import Wire

/// The replica's side: a guest runs the commands of a client of another node, as any session does.
extension Shard {
    mutating func introduction(_ settings: GuestSettings, of connection: Connection) -> [UInt8] {
        var packer = Packer()
        pack(settings.caller, into: &packer)
        pack(table: settings.table, into: &packer)
        packer.put(settings.version)
        packer.put(settings.readsLocally)
        packer.put(settings.tracking != .off)
        packer.put(connection.resp.map { sessions[$0].isTrusted } ?? false)
        packer.put(connection.resp.map { sessions[$0].address } ?? "")
        return packer.bytes
    }

    mutating func acceptRedisGuest(_ flow: Flow, _ first: [UInt8]) {
        var from = Unpacker(first)
        guard store.mapView != nil || flow.peer == store.pendingChanges.origin,
            let caller = takeCaller(&from, for: flow), let table = takeTable(&from, adding: true),
            let connection = admitGuest(on: flow)
        else { return refuse(flow) }
        let session = makeSession(connection, allowsInline: false)
        connection.session = .resp(session)
        sessions[session].refusedGroups = []
        sessions[session].context.caller = caller
        sessions[session].context.table = table
        sessions[session].context.version = from.take(UInt8.self)
        sessions[session].readsLocally = from.takeFlag()
        if from.takeFlag() {
            nodeState.redisAdmin.hasSelectedByName.store(true, ordering: .sequentiallyConsistent)
        }
        sessions[session].isTrusted = from.takeFlag()
        sessions[session].address = from.takeText()
        applyLogin(connection, session)
        flow.handler = { shard, _, event in
            guard case .message(let error, GuestTalk.unblockTag) = event else {
                return shard.guest(connection, takes: event)
            }
            _ = shard.unblock(
                connection, error: error.isEmpty ? nil : String(decoding: error, as: UTF8.self))
        }
    }

    /// Bounces a command about a group that this node does not serve. nil: the command runs.
    mutating func takeAsGuest(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords, _ use: SpreadUse
    ) -> HookVerdict? {
        if facts.command == .echo { return takeTalk(connection, session, words) }
        var groups = GroupSet.all
        switch use {
        case .slot(let slot): groups = GroupSet(group: slot.group)
        case .slots:
            let table = sessions[session].context.table
            groups = GroupSet(group: store.group(of: words[1], in: table))
        case .none, .everything, .refused: break
        }
        let refused = sessions[session].refusedGroups ?? []
        let isServed = groups == .all || groups.isSubset(of: store.mapView?.served ?? .all)
        guard isServed, refused != .all, groups == .all || !groups.isSubset(of: refused) else {
            // The commands around a transaction must not bounce without it.
            if [.multi, .unwatch, .client].contains(facts.command) { return nil }
            sessions[session].refusedGroups = refused.union(groups)
            return refuse(session, GuestTalk.elsewhere)
        }
        return coverLedGroups(connection, session, facts, words)
    }

    private mutating func takeTalk(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) -> HookVerdict {
        if words[1].isOption("catch-up") {
            guard let answer = awaitPassedReply(connection, pauses: true) else {
                return .isAnswered
            }
            let id = sessions[session].id
            catchUp { shard, hasAll in
                if !hasAll, let session = shard.session(of: connection, withClientID: id) {
                    shard.sessions[session].refusedGroups = .all
                }
                answer(&shard, RESPText.ok)
            }
            return .isAnswered
        }
        guard let groups = UInt128(String(decoding: words[1])) else {
            sessions[session].refusedGroups = []
            return refuse(session, RESPText.ok)
        }
        if store.mapView?.primaryGroups.rawValue == groups {
            return refuse(session, RESPText.ok)
        }
        sessions[session].refusedGroups = .all
        return refuse(session, GuestTalk.elsewhere)
    }

    /// Calls `step` once this node has every write that a living member has acknowledged. After a
    /// move many guests ask at once, so they share the queries.
    private mutating func catchUp(_ step: @escaping (inout Shard, Bool) -> Void) {
        resp.catchUps.append(step)
        if resp.catchUps.count == 1 { askForAllWrites() }
    }

    private mutating func askForAllWrites() {
        let count = resp.catchUps.count
        askPeers(.allWrites) { shard, result in
            let steps = shard.resp.catchUps.prefix(count)
            for step in steps { step(&shard, result != nil) }
            shard.resp.catchUps.removeFirst(count)
            if !shard.resp.catchUps.isEmpty { shard.askForAllWrites() }
        }
    }

    /// The node stops. The client's node learns which commands have not run.
    mutating func dismissGuest(_ connection: Connection) {
        guard !connection.flags.contains(.closeAfterReply) else { return }
        _ = unblock(connection, error: Self.notHereReply)
        connection.flags.remove(.waiting)
        push(to: connection) { out in out.add(GuestTalk.farewell) }
        connection.flags.insert(.closeAfterReply)
    }

    // MARK: A new map

    mutating func adoptForRedis(replacing old: MapView?) {
        guard let mapView = store.mapView else { return }
        if !(old?.served ?? .all).isSubset(of: mapView.served)
            || old?.map.exceptions != mapView.map.exceptions
        {
            forgetTracked()
            for client in resp.waiting.all { releaseIfMoved(client) }
        }
        let changed = GroupSet { old?.firstReplica(of: $0) != mapView.firstReplica(of: $0) }
        if !changed.isEmpty { noteNewPrimaries(of: changed) }
    }

    /// Ends the wait of a client whose key this node no longer serves. A guest's command is then
    /// sent to the new replica.
    mutating func releaseIfMoved(_ client: WaitingClients.Client) {
        let hasMoved = client.keys.contains { key in
            store.place(of: key.name.bytes, in: key.table)
                != .here
        }
        guard hasMoved else { return }
        let ticket = client.ticket
        runLater(on: client.caller) { shard in
            guard let connection = shard.connection(of: ticket) else { return }
            _ = shard.unblock(connection, error: Self.notHereReply)
        }
    }
}
