import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// CLIENT and its subcommands.
enum ClientCommand {
    static func handleClientCommand(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        let state = unsafe shard.stateAddress(of: .redis)
        let name = arguments[1]
        guard let row = shard[.redis].out.requireSubcommand(of: .client, arguments) else { return }
        switch row.name {
        case "id": shard[.redis].out.writeInteger(Int64(shard[.sessions][session].id))
        case "getname":
            if shard[.sessions][session].name.isEmpty {
                shard[.redis].out.writeNull()
            } else {
                shard[.redis].out.writeBulk(shard[.sessions][session].name)
            }
        case "setname":
            guard SessionCommands.isValidClientName(arguments[2]) else {
                return shard[.redis].out.writeError(SessionCommands.badName)
            }
            shard[.sessions][session].name = Array(arguments[2])
            shard[.redis].out.writeOK()
        case "setinfo":
            unsafe setLibraryInfo(session, arguments, into: &state.pointee.out, on: &shard)
        case "getredir":
            shard[.redis].out.writeInteger(shard[.sessions][session].redirectID)
        case "tracking":
            unsafe Tracking.handleClientTracking(
                connection, session, arguments: arguments, into: &state.pointee.out, on: &shard)
        case "caching":
            unsafe Tracking.handleClientCaching(
                session, arguments, into: &state.pointee.out, on: &shard)
        case "trackinginfo":
            unsafe Tracking.writeTrackingInfo(session, into: &state.pointee.out, on: &shard)
        case "no-evict", "no-touch":
            let option = arguments[2]
            guard option.equalsOption("on") || option.equalsOption("off") else {
                return shard[.redis].out.writeError(RedisError.syntax)
            }
            shard[.redis].out.writeOK()
        case "reply":
            let option = arguments[2]
            if option.equalsOption("on") {
                shard[.sessions][session].replies = .on
                shard[.redis].out.writeOK()
            } else if option.equalsOption("off") {
                shard[.sessions][session].replies = .off
            } else if option.equalsOption("skip") {
                switch shard[.sessions][session].replies {
                case .on: shard[.sessions][session].replies = .skip
                case .skip: shard[.sessions][session].replies = .skipNext
                case .off, .skipNext: break
                }
            } else {
                shard[.redis].out.writeError(RedisError.syntax)
            }
        case "info":
            let text = clientInfoLine(connection, session, on: &shard)
            shard[.redis].out.writeVerbatim("txt", text + "\n")
        case "pause", "unpause":
            unsafe Monitors.pauseClients(arguments, into: &state.pointee.out, on: &shard)
        case "list", "kill", "unblock":
            unsafe ClientList.listOrKillClients(
                session, arguments, into: &state.pointee.out, on: &shard)
        case "help": shard[.redis].out.writeHelp(for: .client)
        default: shard[.redis].out.writeUnknownSubcommandError(.client, name)
        }
    }

    private static func setLibraryInfo(
        _ session: RESPSessionID, _ arguments: RESPArguments, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        guard SessionCommands.isValidClientName(arguments[3]) else {
            let isName = arguments[2].equalsOption("lib-name")
            return out.writeError(
                isName
                    ? "ERR lib-name cannot contain spaces, newlines or special characters."
                    : "ERR lib-ver cannot contain spaces, newlines or special characters.")
        }
        if arguments[2].equalsOption("lib-name") {
            shard[.sessions][session].libName = Array(arguments[3])
        } else if arguments[2].equalsOption("lib-ver") {
            shard[.sessions][session].libVersion = Array(arguments[3])
        } else {
            return out.writeError("ERR Unrecognized option '", quoting: arguments[2], tail: "'")
        }
        out.writeOK()
    }

    static func clientInfoLine(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> String {
        let age = (shard.turn.nowMs - shard[.sessions][session].createdMs) / 1000
        let idle = (shard.turn.nowMs - shard[.sessions][session].lastMs) / 1000
        let queued = shard[.sessions][session].queue.map { $0.entries.count } ?? -1
        let user =
            shard[.sessions][session].user.isEmpty
            ? "default" : String(decoding: shard[.sessions][session].user, as: UTF8.self)
        let input = connection.input
        let multiBytes = shard[.sessions][session].queue?.bytes ?? 0
        let arriving = shard[.sessions][session].arriving?.capacity ?? 0
        let outputBytes = Int(connection.blockCount) * BlockPool.blockBytes
        let ownBytes = MemoryLayout<ConnectionSlot>.stride + MemoryLayout<RESPSession>.stride
        let total = ownBytes + Int(input.capacity) + arriving + multiBytes + outputBytes
        var text = "id=\(shard[.sessions][session].id) addr=\(shard[.sessions][session].address)"
        text += " laddr=\(shard[.sessions][session].local) fd=\(shard.transport.fd(of: connection))"
        text += " name=\(String(decoding: shard[.sessions][session].name, as: UTF8.self))"
        text += " age=\(age) idle=\(idle)"
        var flags = shard[.sessions][session].isSubscribed ? "P" : ""
        if shard[.sessions][session].isMonitor { flags += "O" }
        if shard[.sessions][session].isPaused { flags += "b" }
        if queued >= 0 { flags += "x" }
        if let tracking = shard[.sessions][session].tracking {
            flags += tracking.options.mode == .broadcast ? "tB" : "t"
        }
        text += " flags=\(flags.isEmpty ? "N" : flags)"
        // Client libraries read `db` as a number.
        let selected =
            shard.store.selectArgument(of: shard[.sessions][session].context.table) ?? "0"
        text += Int(selected) == nil ? " db=-1 table=\(selected)" : " db=\(selected)"
        text += " sub=\(shard[.sessions][session].channels.count)"
        text += " psub=\(shard[.sessions][session].patterns.count)"
        text += " ssub=\(shard[.sessions][session].shardedChannels.count) multi=\(queued)"
        text += " qbuf=\(input.count) qbuf-free=\(Int(input.capacity) - input.count)"
        text += " argv-mem=\(arriving) multi-mem=\(multiBytes) rbs=0 rbp=0 obl=\(outputBytes)"
        text += " oll=0 omem=0 tot-mem=\(total) events=r"
        let command = shard[.sessions][session].lastCommand
        let hasSubcommands = !CommandTable.row(command).subcommands.isEmpty
        text += " cmd=\(command.rawValue)"
        if hasSubcommands { text += "|\(shard[.sessions][session].lastSubcommand)" }
        text += " user=\(user)"
        text += " redir=\(shard[.sessions][session].redirectID)"
        text += " resp=\(shard[.sessions][session].context.version)"
        text += " lib-name=\(String(decoding: shard[.sessions][session].libName, as: UTF8.self))"
        text += " lib-ver=\(String(decoding: shard[.sessions][session].libVersion, as: UTF8.self))"
        return text
    }
}
