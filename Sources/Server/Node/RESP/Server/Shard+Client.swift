import Machine
import RedisCommands
import Safety
import Storage
import Wire

/// CLIENT and its subcommands.
extension Shard {
    mutating func client(_ connection: Connection, _ session: RESPSessionID, _ words: RESPWords) {
        let state = respState
        let name = words[1]
        guard let row = resp.out.subcommand(of: .client, words) else { return }
        switch row.name {
        case "id": resp.out.integer(Int64(sessions[session].id))
        case "getname":
            if sessions[session].name.isEmpty {
                resp.out.null()
            } else {
                resp.out.bulk(sessions[session].name)
            }
        case "setname":
            guard Self.isName(words[2]) else {
                return resp.out.error(Self.badName)
            }
            sessions[session].name = Array(words[2])
            resp.out.ok()
        case "setinfo": setInfo(session, words, into: &state.value.out)
        case "getredir":
            resp.out.integer(sessions[session].shownRedirect)
        case "tracking": track(connection, session, words, into: &state.value.out)
        case "caching": cache(session, words, into: &state.value.out)
        case "trackinginfo": trackingInfo(session, into: &state.value.out)
        case "no-evict", "no-touch":
            let word = words[2]
            guard word.isOption("on") || word.isOption("off") else {
                return resp.out.error(RedisError.syntax)
            }
            resp.out.ok()
        case "reply":
            let word = words[2]
            if word.isOption("on") {
                sessions[session].replies = .on
                resp.out.ok()
            } else if word.isOption("off") {
                sessions[session].replies = .off
            } else if word.isOption("skip") {
                switch sessions[session].replies {
                case .on: sessions[session].replies = .skip
                case .skip: sessions[session].replies = .skipNext
                case .off, .skipNext: break
                }
            } else {
                resp.out.error(RedisError.syntax)
            }
        case "info":
            let text = clientLine(connection, session)
            resp.out.verbatim("txt", text + "\n")
        case "pause", "unpause": pauseClients(words, into: &state.value.out)
        case "list", "kill", "unblock":
            listOrKillClients(session, words, into: &state.value.out)
        case "help": resp.out.help(.client)
        default: resp.out.unknownSubcommand(.client, name)
        }
    }

    private mutating func setInfo(
        _ session: RESPSessionID, _ words: RESPWords, into out: inout RESPWriter
    ) {
        guard Self.isName(words[3]) else {
            let isName = words[2].isOption("lib-name")
            return out.error(
                isName
                    ? "ERR lib-name cannot contain spaces, newlines or special characters."
                    : "ERR lib-ver cannot contain spaces, newlines or special characters.")
        }
        if words[2].isOption("lib-name") {
            sessions[session].libName = Array(words[3])
        } else if words[2].isOption("lib-ver") {
            sessions[session].libVersion = Array(words[3])
        } else {
            return out.error("ERR Unrecognized option '", word: words[2], "'")
        }
        out.ok()
    }

    mutating func clientLine(_ connection: Connection, _ session: RESPSessionID) -> String {
        let age = (turn.nowMs - sessions[session].createdMs) / 1000
        let idle = (turn.nowMs - sessions[session].lastMs) / 1000
        let queued = sessions[session].queue.map { $0.entries.count } ?? -1
        let user =
            sessions[session].user.isEmpty
            ? "default" : String(decoding: sessions[session].user, as: UTF8.self)
        let input = connection.input
        let multiBytes = sessions[session].queue?.bytes ?? 0
        let arriving = sessions[session].arriving?.capacity ?? 0
        let outputBytes = Int(connection.blockCount) * BlockPool.blockBytes
        let ownBytes = MemoryLayout<ConnectionSlot>.stride + MemoryLayout<RESPSession>.stride
        let total = ownBytes + Int(input.capacity) + arriving + multiBytes + outputBytes
        var text = "id=\(sessions[session].id) addr=\(sessions[session].address)"
        text += " laddr=\(sessions[session].local) fd=\(transport.fd(of: connection))"
        text += " name=\(String(decoding: sessions[session].name, as: UTF8.self))"
        text += " age=\(age) idle=\(idle)"
        var flags = sessions[session].isSubscribed ? "P" : ""
        if sessions[session].isMonitor { flags += "O" }
        if sessions[session].isPaused { flags += "b" }
        if queued >= 0 { flags += "x" }
        if let tracking = sessions[session].tracking {
            flags += tracking.options.mode == .broadcast ? "tB" : "t"
        }
        text += " flags=\(flags.isEmpty ? "N" : flags)"
        // Client libraries read `db` as a number.
        let selected = store.selectArgument(of: sessions[session].context.table) ?? "0"
        text += Int(selected) == nil ? " db=-1 table=\(selected)" : " db=\(selected)"
        text += " sub=\(sessions[session].channels.count)"
        text += " psub=\(sessions[session].patterns.count)"
        text += " ssub=\(sessions[session].shardedChannels.count) multi=\(queued)"
        text += " qbuf=\(input.count) qbuf-free=\(Int(input.capacity) - input.count)"
        text += " argv-mem=\(arriving) multi-mem=\(multiBytes) rbs=0 rbp=0 obl=\(outputBytes)"
        text += " oll=0 omem=0 tot-mem=\(total) events=r"
        let command = sessions[session].lastCommand
        let hasSubcommands = !CommandTable.row(command).subcommands.isEmpty
        text += " cmd=\(command.rawValue)"
        if hasSubcommands { text += "|\(sessions[session].lastSubcommand)" }
        text += " user=\(user)"
        text += " redir=\(sessions[session].shownRedirect)"
        text += " resp=\(sessions[session].context.version)"
        text += " lib-name=\(String(decoding: sessions[session].libName, as: UTF8.self))"
        text += " lib-ver=\(String(decoding: sessions[session].libVersion, as: UTF8.self))"
        return text
    }

}
