import Cluster
import Keyspace
import RedisCommands
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// What a proxied session shares with its client's session.
struct ProxiedSessionSettings: Equatable {
    enum Tracking { case off, on, withoutOwnWrites }

    let table: TableNumber
    let caller: Caller
    /// The replica ends the session when this key is deleted. 0: the client has used none.
    let apiKey: UInt64
    let version: UInt8
    let readsLocally: Bool
    let tracking: Tracking

    init(of session: borrowing RESPSession) {
        table = session.context.table
        // A revocation closes the client's connection, and with it this session.
        caller = session.context.caller.irrevocable
        apiKey = session.login.apiKey
        version = session.context.version
        readsLocally = session.readsLocally
        if let options = session.tracking?.options, options.mode != .broadcast {
            tracking = options.hasNoLoop ? .withoutOwnWrites : .on
        } else {
            tracking = .off
        }
    }

    func encodeHandshake(for connection: Connection, on shard: inout Shard) -> [UInt8] {
        var packer = Packer()
        shard.packAuthor(caller, into: &packer)
        shard.store.packTable(table, into: &packer)
        packer.put(apiKey)
        packer.put(version)
        packer.put(readsLocally)
        packer.put(tracking != .off)
        packer.put(connection.resp.map { shard[.redis].sessions[$0].isTrusted } ?? false)
        packer.put(connection.resp.map { shard[.redis].sessions[$0].info.address } ?? "")
        return packer.bytes
    }
}

/// The replica's side: a proxied session runs the commands of a client of another node, as any
/// session does.
enum ProxiedSessions {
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
        let apiKey = from.read(UInt64.self)
        var client = RESPContext(table: table, caller: caller.forwarded(login: apiKey))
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
        arguments: RESPArguments, use: SpreadUse, on shard: inout Shard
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
            return shard[.redis].answer(session, with: ProxyControl.notRunReply)
        }
        return WholeTables.runOnPrimaryGroups(
            connection, session, metadata: metadata, arguments: arguments, on: &shard)
    }

    private static func handleControlCommand(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> HookVerdict {
        if arguments[1].equalsOption("catch-up") {
            guard let reply = ForwardedReply.reserve(for: connection, pauses: true, on: &shard)
            else { return .handled }
            let id = shard[.redis].sessions[session].id
            shard[.redis].spread.add { shard, hasAll in
                if !hasAll,
                    let session = shard[.redis].sessions.session(of: connection, withClientID: id)
                {
                    shard[.redis].sessions[session].proxy.refuseAllGroups()
                }
                reply.send(RESPText.ok, on: &shard)
            }
            catchUpWithPeers(on: &shard)
            return .handled
        }
        guard let groups = UInt128(String(decoding: arguments[1])) else {
            shard[.redis].sessions[session].proxy.acceptAllGroups()
            return shard[.redis].answer(session, with: RESPText.ok)
        }
        if shard.store.mapView?.primaryGroups.rawValue == groups {
            return shard[.redis].answer(session, with: RESPText.ok)
        }
        shard[.redis].sessions[session].proxy.refuseAllGroups()
        return shard[.redis].answer(session, with: ProxyControl.notRunReply)
    }

    /// Tells the waiting sessions once this node has every write that a living member has
    /// acknowledged.
    private static func catchUpWithPeers(on shard: inout Shard) {
        guard let waiting = shard[.redis].spread.beginQuery() else { return }
        shard.queryPeers(.allWrites) { shard, result in
            for catchUp in waiting { catchUp.invoke(&shard, result != nil) }
            shard[.redis].spread.endQuery()
            catchUpWithPeers(on: &shard)
        }
    }

    /// The node stops. The client's node learns which commands have not run.
    static func dismissSessionForShutdown(_ connection: Connection, on shard: inout Shard) {
        guard !connection.flags.contains(.closeAfterReply) else { return }
        _ = Blocking.unblockClient(connection, error: Shard.notHereReply, on: &shard)
        connection.didUnblock()
        PubSub.push(to: connection, on: &shard) { out in out.writeRaw(ProxyControl.farewell) }
        connection.closeAfterReply()
    }

    // MARK: A new map

    static func handleMapChange(replacing old: MapView?, on shard: inout Shard) {
        guard let mapView = shard.store.mapView else { return }
        if !(old?.served ?? .all).isSubset(of: mapView.served)
            || old?.map.exceptions != mapView.map.exceptions
        {
            InvalidatedKeys.notifyTrackersOfAllKeys(on: &shard)
            for client in shard[.redis].waiting.all {
                client.unblockIfKeyMoved(on: &shard)
            }
        }
        let changed = GroupSet { old?.firstReplica(of: $0) != mapView.firstReplica(of: $0) }
        guard !changed.isEmpty else { return }
        let nowMs = shard.turn.nowMs
        shard[.redis].spread.recordNewPrimaries(of: changed, at: nowMs)
        if Redirects.isEnabled(on: shard) { ClusterCommand.publishTopology(on: &shard) }
    }
}
