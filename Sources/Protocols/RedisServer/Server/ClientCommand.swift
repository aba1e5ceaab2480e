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
        case "id": shard[.redis].out.writeInteger(Int64(shard[.redis].sessions[session].id))
        case "getname":
            if shard[.redis].sessions[session].name.isEmpty {
                shard[.redis].out.writeNull()
            } else {
                shard[.redis].out.writeBulk(shard[.redis].sessions[session].name)
            }
        case "setname":
            guard SessionCommands.isValidClientName(arguments[2]) else {
                return shard[.redis].out.writeError(SessionCommands.badName)
            }
            shard[.redis].sessions[session].name = Array(arguments[2])
            shard[.redis].out.writeOK()
        case "setinfo":
            unsafe setLibraryInfo(session, arguments, into: &state.pointee.out, on: &shard)
        case "getredir":
            shard[.redis].out.writeInteger(shard[.redis].sessions[session].redirectID)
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
                shard[.redis].sessions[session].replies = .on
                shard[.redis].out.writeOK()
            } else if option.equalsOption("off") {
                shard[.redis].sessions[session].replies = .off
            } else if option.equalsOption("skip") {
                switch shard[.redis].sessions[session].replies {
                case .on: shard[.redis].sessions[session].replies = .skip
                case .skip: shard[.redis].sessions[session].replies = .skipNext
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
            shard[.redis].sessions[session].libName = Array(arguments[3])
        } else if arguments[2].equalsOption("lib-ver") {
            shard[.redis].sessions[session].libVersion = Array(arguments[3])
        } else {
            return out.writeError("ERR Unrecognized option '", quoting: arguments[2], tail: "'")
        }
        out.writeOK()
    }

    static func clientInfoLine(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> String {
        let age = (shard.turn.nowMs - shard[.redis].sessions[session].createdMs) / 1000
        let idle = (shard.turn.nowMs - shard[.redis].sessions[session].lastMs) / 1000
        let queued = shard[.redis].sessions[session].multi.queue.map { $0.entries.count } ?? -1
        let user =
            shard[.redis].sessions[session].user.isEmpty
            ? "default" : String(decoding: shard[.redis].sessions[session].user, as: UTF8.self)
        let input = connection.input
        let multiBytes = shard[.redis].sessions[session].multi.queue?.bytes ?? 0
        let arriving = shard[.redis].sessions[session].arriving?.capacity ?? 0
        let outputBytes = Int(connection.blockCount) * BlockPool.blockBytes
        let ownBytes = MemoryLayout<ConnectionSlot>.stride + MemoryLayout<RESPSession>.stride
        let total = ownBytes + Int(input.capacity) + arriving + multiBytes + outputBytes
        var text =
            "id=\(shard[.redis].sessions[session].id) addr=\(shard[.redis].sessions[session].address)"
        text +=
            " laddr=\(shard[.redis].sessions[session].local) fd=\(shard.transport.fd(of: connection))"
        text += " name=\(String(decoding: shard[.redis].sessions[session].name, as: UTF8.self))"
        text += " age=\(age) idle=\(idle)"
        var flags = shard[.redis].sessions[session].isSubscribed ? "P" : ""
        if shard[.redis].sessions[session].isMonitor { flags += "O" }
        if shard[.redis].sessions[session].isPaused { flags += "b" }
        if queued >= 0 { flags += "x" }
        if let tracking = shard[.redis].sessions[session].tracking {
            flags += tracking.options.mode == .broadcast ? "tB" : "t"
        }
        text += " flags=\(flags.isEmpty ? "N" : flags)"
        // Client libraries read `db` as a number.
        let selected =
            shard.store.selectArgument(of: shard[.redis].sessions[session].context.table) ?? "0"
        text += Int(selected) == nil ? " db=-1 table=\(selected)" : " db=\(selected)"
        text += " sub=\(shard[.redis].sessions[session].channels.count)"
        text += " psub=\(shard[.redis].sessions[session].patterns.count)"
        text += " ssub=\(shard[.redis].sessions[session].shardedChannels.count) multi=\(queued)"
        text += " qbuf=\(input.count) qbuf-free=\(Int(input.capacity) - input.count)"
        text += " argv-mem=\(arriving) multi-mem=\(multiBytes) rbs=0 rbp=0 obl=\(outputBytes)"
        text += " oll=0 omem=0 tot-mem=\(total) events=r"
        let command = shard[.redis].sessions[session].lastCommand
        let hasSubcommands = !CommandTable.row(command).subcommands.isEmpty
        text += " cmd=\(command.rawValue)"
        if hasSubcommands { text += "|\(shard[.redis].sessions[session].lastSubcommand)" }
        text += " user=\(user)"
        text += " redir=\(shard[.redis].sessions[session].redirectID)"
        text += " resp=\(shard[.redis].sessions[session].context.version)"
        text +=
            " lib-name=\(String(decoding: shard[.redis].sessions[session].libName, as: UTF8.self))"
        text +=
            " lib-ver=\(String(decoding: shard[.redis].sessions[session].libVersion, as: UTF8.self))"
        return text
    }
}
