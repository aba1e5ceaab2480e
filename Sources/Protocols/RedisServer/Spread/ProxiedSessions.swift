import Keyspace
import Cluster
import RedisCommands
import Replication
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// The replica's side: a proxied session runs the commands of a client of another node, as any
/// session does.
enum ProxiedSessions {
    static func encodeHandshake(
        _ settings: ProxiedSessionSettings, of connection: Connection, on shard: inout Shard
    ) -> [UInt8] {
        var packer = Packer()
        // A revocation closes the connection, so its login is as good as one of this step.
        shard.packAuthor(settings.caller, into: &packer)
        shard.store.packTable(settings.table, into: &packer)
        packer.put(settings.apiKey)
        packer.put(settings.version)
        packer.put(settings.readsLocally)
        packer.put(settings.tracking != .off)
        packer.put(connection.resp.map { shard[.redis].sessions[$0].isTrusted } ?? false)
        packer.put(connection.resp.map { shard[.redis].sessions[$0].info.address } ?? "")
        return packer.bytes
    }

    static func acceptProxiedSession(_ flow: Flow, handshake first: [UInt8], on shard: inout Shard)
    {
        var from = Unpacker(first)
        guard shard.store.mapView != nil || flow.peer == shard.store.pendingChanges.origin,
            let caller = shard.unpackAuthor(from: &from, for: flow),
            let table = shard.store.unpackTable(from: &from, adding: true),
            let connection = shard.admitProxiedSession(on: flow)
        else { return shard.refuseFlow(flow) }
        let session = Sessions.makeSession(connection, allowsInline: false, on: &shard)
        connection.session = .resp(session.rawValue)
        shard[.redis].sessions[session].proxy.acceptAllGroups()
        var client = RESPContext(table: table, caller: caller)
        let apiKey = from.read(UInt64.self)
        client.version = from.read(UInt8.self)
        let readsLocally = from.readFlag()
        if from.readFlag() { shard[.redis].shared.recordSelectionByName() }
        shard[.redis].sessions[session].standIn(
            for: client, apiKey: apiKey, readsLocally: readsLocally, isTrusted: from.readFlag(),
            address: from.readText())
        Sessions.applyLogin(connection, session, on: &shard)
        flow.handler = { shard, _, event in
            guard case .message(let error, ProxyControl.unblockTag) = event else {
                return shard.handleProxiedSessionEvent(connection, event: event)
            }
            _ = Blocking.unblockClient(
                connection, error: error.isEmpty ? nil : String(decoding: error, as: UTF8.self),
                on: &shard)
        }
    }

    /// Bounces a command about a group that this node does not serve. nil: the command runs.
    static func bounceIfGroupNotServed(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, use: SpreadKeys.SpreadUse, on shard: inout Shard
    ) -> HookVerdict? {
        if metadata.command == .echo {
            return handleControlCommand(connection, session, arguments: arguments, on: &shard)
        }
        var groups = GroupSet.all
        switch use {
        case .slot(let slot): groups = GroupSet(group: slot.group)
        case .slots:
            let table = shard[.redis].sessions[session].context.table
            groups = GroupSet(group: shard.store.group(of: arguments[1], in: table))
        case .none, .everything, .refused: break
        }
        let served = shard.store.mapView?.served ?? .all
        if shard[.redis].sessions[session].proxy.bounces(
            metadata.command, about: groups, served: served)
        {
            return SpreadCommands.replyAndDiscardTransaction(
                session, ProxyControl.notRunReply, on: &shard)
        }
        return WholeTables.runOnPrimaryGroups(
            connection, session, metadata: metadata, arguments: arguments, on: &shard)
    }

    private static func handleControlCommand(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> HookVerdict {
        if arguments[1].equalsOption("catch-up") {
            guard
                let sendReply = ProxyLinks.reserveReplyHandler(connection, pauses: true, on: &shard)
            else {
                return .handled
            }
            let id = shard[.redis].sessions[session].id
            catchUpWithPeers(on: &shard) { shard, hasAll in
                if !hasAll,
                    let session = shard[.redis].sessions.session(of: connection, withClientID: id)
                {
                    shard[.redis].sessions[session].proxy.refuseAllGroups()
                }
                sendReply(&shard, RESPText.ok)
            }
            return .handled
        }
        guard let groups = UInt128(String(decoding: arguments[1])) else {
            shard[.redis].sessions[session].proxy.acceptAllGroups()
            return SpreadCommands.replyAndDiscardTransaction(session, RESPText.ok, on: &shard)
        }
        if shard.store.mapView?.primaryGroups.rawValue == groups {
            return SpreadCommands.replyAndDiscardTransaction(session, RESPText.ok, on: &shard)
        }
        shard[.redis].sessions[session].proxy.refuseAllGroups()
        return SpreadCommands.replyAndDiscardTransaction(
            session, ProxyControl.notRunReply, on: &shard)
    }

    /// Calls `step` once this node has every write that a living member has acknowledged. After a
    /// move many proxied sessions ask at once, so they share the queries.
    private static func catchUpWithPeers(
        on shard: inout Shard, _ step: @escaping (inout Shard, Bool) -> Void
    ) {
        shard[.redis].spread.catchUps.append(step)
        if shard[.redis].spread.catchUps.count == 1 { requestAllWrites(on: &shard) }
    }

    private static func requestAllWrites(on shard: inout Shard) {
        let count = shard[.redis].spread.catchUps.count
        shard.queryPeers(.allWrites) { shard, result in
            let steps = shard[.redis].spread.catchUps.prefix(count)
            for step in steps { step(&shard, result != nil) }
            shard[.redis].spread.catchUps.removeFirst(count)
            if !shard[.redis].spread.catchUps.isEmpty { requestAllWrites(on: &shard) }
        }
    }

    /// The node stops. The client's node learns which commands have not run.
    static func dismissSessionForShutdown(_ connection: Connection, on shard: inout Shard) {
        guard !connection.flags.contains(.closeAfterReply) else { return }
        _ = Blocking.unblockClient(connection, error: Shard.notHereReply, on: &shard)
        connection.flags.remove(.waiting)
        PubSub.push(to: connection, on: &shard) { out in out.writeRaw(ProxyControl.farewell) }
        connection.flags.insert(.closeAfterReply)
    }

    // MARK: A new map

    static func handleMapChange(replacing old: MapView?, on shard: inout Shard) {
        guard let mapView = shard.store.mapView else { return }
        if !(old?.served ?? .all).isSubset(of: mapView.served)
            || old?.map.exceptions != mapView.map.exceptions
        {
            InvalidatedKeys.everything.notifyTrackers(on: &shard)
            for client in shard[.redis].blocked.waiting.all {
                unblockIfKeyMoved(client, on: &shard)
            }
        }
        let changed = GroupSet { old?.firstReplica(of: $0) != mapView.firstReplica(of: $0) }
        if !changed.isEmpty { Redirects.recordNewPrimaries(of: changed, on: &shard) }
    }

    /// Ends the wait of a client whose key this node no longer serves. A proxied session's command
    /// is then sent to the new replica.
    static func unblockIfKeyMoved(_ client: WaitingClients.Client, on shard: inout Shard) {
        let hasMoved = client.keys.contains { key in
            shard.store.location(of: key.name.bytes, in: key.table)
                != .here
        }
        guard hasMoved else { return }
        let ticket = client.ticket
        shard.runLater(onShard: client.caller) { shard in
            guard let connection = shard.connection(ofTicket: ticket) else { return }
            _ = Blocking.unblockClient(connection, error: Shard.notHereReply, on: &shard)
        }
    }
}
