import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// CLIENT and its subcommands.
enum ClientCommand {
    /// Whether a CLIENT command involves the other shards, too.
    static func involvesAllShards(_ arguments: RESPArguments) -> Bool {
        guard arguments.count > 1 else { return false }
        return arguments[1].equalsOption("list") || arguments[1].equalsOption("kill")
            || arguments[1].equalsOption("unblock")
    }

    static func handleClientCommand(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        guard let row = shard[.redis].out.requireSubcommand(of: .client, arguments) else { return }
        switch row.name {
        case "tracking":
            Tracking.handleClientTracking(
                connection, session, arguments: arguments, paidBy: shard.tenant(of: connection),
                in: &shard.states[.redis], &shard.storage.store)
        case "info":
            let line = infoLine(
                of: connection, &shard.states[.redis].sessions[session], shard[.redis].monitors,
                fd: shard.transport.fd(of: connection),
                at: shard.turn.nowMs, in: &shard.storage.store)
            shard[.redis].out.writeVerbatim("txt", line)
        case "pause": pause(arguments, at: shard.turn.nowMs, in: &shard[.redis])
        case "unpause":
            shard[.redis].shared.unpause()
            shard.nodeState.wakeAllShards()
            shard[.redis].out.writeOK()
        case "list", "kill", "unblock":
            // The node has one shard, or the command would be a transaction.
            guard let filter = ClientFilter.parse(arguments, into: &shard[.redis].out) else {
                return
            }
            let part = filter.apply(for: shard[.redis].sessions[session].id, on: &shard)
            filter.writeReply(merging: [part], into: &shard[.redis].out)
        default: handleOwnSetting(row.name, arguments, session, in: &shard[.redis])
        }
    }

    /// The subcommands that need only the client's own session.
    private static func handleOwnSetting(
        _ name: String, _ arguments: RESPArguments, _ session: RESPSessionID,
        in redis: inout RESPState
    ) {
        switch name {
        case "id": redis.out.writeInteger(Int64(redis.sessions[session].id))
        case "getname":
            let name = redis.sessions[session].info.name
            if name.isEmpty { redis.out.writeNull() } else { redis.out.writeBulk(name) }
        case "setname":
            guard ClientInfo.isValidName(arguments[2]) else {
                return redis.out.writeError(ClientInfo.badName)
            }
            redis.sessions[session].info.rename(to: Array(arguments[2]))
            redis.out.writeOK()
        case "setinfo": redis.sessions[session].info.setLibraryInfo(arguments, into: &redis.out)
        case "getredir": redis.out.writeInteger(redis.sessions[session].redirectID)
        case "caching":
            Tracking.handleClientCaching(
                redis.sessions[session].tracking, arguments,
                isInTransaction: redis.sessions[session].info.lastCommand == .exec, into: &redis.out
            )
        case "trackinginfo":
            Tracking.writeTrackingInfo(redis.sessions[session].tracking, into: &redis.out)
        case "no-evict", "no-touch":
            guard arguments[2].equalsOption("on") || arguments[2].equalsOption("off") else {
                return redis.out.writeError(RedisError.syntax)
            }
            redis.out.writeOK()
        case "reply" where arguments[2].equalsOption("on"):
            redis.sessions[session].mode.unmute()
            redis.out.writeOK()
        case "reply" where arguments[2].equalsOption("off"): redis.sessions[session].mode.mute()
        case "reply" where arguments[2].equalsOption("skip"):
            redis.sessions[session].mode.skipNextReply()
        case "reply": redis.out.writeError(RedisError.syntax)
        case "help": redis.out.writeHelp(for: .client)
        default: redis.out.writeUnknownSubcommandError(.client, arguments[1])
        }
    }

    private static func pause(
        _ arguments: RESPArguments, at nowMs: UInt64, in redis: inout RESPState
    ) {
        guard let ms = RESPNumber.parseInteger(arguments[2]) else {
            return redis.out.writeError("ERR timeout is not an integer or out of range")
        }
        guard ms >= 0 else { return redis.out.writeError("ERR timeout is negative") }
        let pausesReads = arguments.count <= 3 || arguments[3].equalsOption("all")
        guard pausesReads || arguments[3].equalsOption("write") else {
            return redis.out.writeError("ERR CLIENT PAUSE mode must be WRITE or ALL")
        }
        redis.shared.pause(untilMs: nowMs &+ UInt64(min(ms, 1 << 50)), includingReads: pausesReads)
        redis.out.writeOK()
    }

    /// A client's line in CLIENT LIST. The session is `inout` because a borrow takes the whole shard.
    fileprivate static func infoLine(
        of connection: Connection, _ session: inout RESPSession, _ monitors: Monitors,
        fd: Int32, at nowMs: UInt64, in store: inout Store
    ) -> String {
        let info = session.info
        let database = store.selectArgument(of: session.context.table) ?? "0"
        let queued = session.multi.queue?.entries.count ?? -1
        let input = connection.input
        let multiBytes = session.multi.queue?.bytes ?? 0
        let arriving = session.arriving?.capacity ?? 0
        let outputBytes = Int(connection.blockCount) * BlockPool.blockBytes
        let ownBytes = MemoryLayout<ConnectionSlot>.stride + MemoryLayout<RESPSession>.stride
        let total = ownBytes + Int(input.capacity) + arriving + multiBytes + outputBytes
        var text = "id=\(session.id) addr=\(info.address) laddr=\(info.local) fd=\(fd)"
        text += " name=\(String(decoding: info.name, as: UTF8.self))"
        text += " age=\((nowMs - info.createdMs) / 1000) idle=\((nowMs - info.lastMs) / 1000)"
        var flags = session.isSubscribed ? "P" : ""
        if monitors.connections.contains(connection.number) { flags += "O" }
        if session.delay.isPaused { flags += "b" }
        if queued >= 0 { flags += "x" }
        if let mode = session.tracking?.options.mode { flags += mode == .broadcast ? "tB" : "t" }
        text += " flags=\(flags.isEmpty ? "N" : flags)"
        // Client libraries read `db` as a number.
        text += Int(database) == nil ? " db=-1 table=\(database)" : " db=\(database)"
        text += " sub=\(session.subscriptions.of(.channel).count)"
        text += " psub=\(session.subscriptions.of(.pattern).count)"
        text += " ssub=\(session.subscriptions.of(.sharded).count) multi=\(queued)"
        text += " qbuf=\(input.count) qbuf-free=\(Int(input.capacity) - input.count)"
        text += " argv-mem=\(arriving) multi-mem=\(multiBytes) rbs=0 rbp=0 obl=\(outputBytes)"
        text += " oll=0 omem=0 tot-mem=\(total) events=r cmd=\(info.lastCommand.rawValue)"
        if !CommandTable.row(info.lastCommand).subcommands.isEmpty {
            text += "|\(info.lastSubcommand)"
        }
        let user = session.login.user
        text += " user=\(user.isEmpty ? "default" : String(decoding: user, as: UTF8.self))"
        text += " redir=\(session.redirectID) resp=\(session.context.version)"
        text += " lib-name=\(String(decoding: info.libName, as: UTF8.self))"
        return text + " lib-ver=\(String(decoding: info.libVersion, as: UTF8.self))\n"
    }
}

extension ClientFilter {
    /// This shard's part of the reply: its lines of CLIENT LIST, or how many clients it has closed.
    func apply(for caller: UInt64, on shard: inout Shard) -> [UInt8] {
        var lines = ""
        var killed = 0
        for number in shard[.redis].roster.connections {
            let connection = shard.transport.connection(number)
            guard !kills || connection.state == .open, let session = connection.resp,
                matches(shard[.redis].sessions[session], caller: caller)
            else { continue }
            if !kills {
                lines += ClientCommand.infoLine(
                    of: connection, &shard.states[.redis].sessions[session], shard[.redis].monitors,
                    fd: shard.transport.fd(of: connection),
                    at: shard.turn.nowMs, in: &shard.storage.store)
            } else if let unblocks {
                let error = unblocks == .error ? Blocking.unblockedError : nil
                if Blocking.unblockClient(connection, error: error, on: &shard) { killed += 1 }
            } else if shard[.redis].sessions[session].id == caller {
                // The client still gets the reply before its connection closes.
                connection.closeAfterReply()
                killed += 1
            } else {
                shard.close(connection)
                killed += 1
            }
        }
        return kills ? RESPText.integer(killed) : Array(lines.utf8)
    }

    private func matches(_ session: borrowing RESPSession, caller: UInt64) -> Bool {
        matches(
            id: session.id, address: session.info.address, local: session.info.local,
            user: session.login.user, isSubscribed: session.isSubscribed, caller: caller)
    }
}
