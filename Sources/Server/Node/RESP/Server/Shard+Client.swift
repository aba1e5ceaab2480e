import Keyspace
import Machine
import RedisCommands
import Storage
import Wire

/// CLIENT and its subcommands.
extension Shard {
    mutating func client(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords
    ) {
        let state = respState
        let name = unsafe words[1]
        guard let row = unsafe resp.out.subcommand(of: .client, words) else { return }
        switch row.name {
        case "id": unsafe resp.out.integer(Int64(session.pointee.id))
        case "getname":
            if unsafe session.pointee.name.isEmpty {
                unsafe resp.out.null()
            } else {
                unsafe session.pointee.name.withUnsafeBytes {
                    unsafe resp.out.bulk($0)
                }
            }
        case "setname":
            guard unsafe Self.isName(words[2]) else {
                return unsafe resp.out.error(Self.badName)
            }
            unsafe session.pointee.name = unsafe Array(words[2])
            unsafe resp.out.ok()
        case "setinfo": unsafe setInfo(session, words, into: &state.value.out)
        case "getredir":
            unsafe resp.out.integer(session.pointee.shownRedirect)
        case "tracking": unsafe track(line, session, words, into: &state.value.out)
        case "caching": unsafe cache(session, words, into: &state.value.out)
        case "trackinginfo": unsafe trackingInfo(session, into: &state.value.out)
        case "no-evict", "no-touch":
            let word = unsafe words[2]
            guard unsafe word.isOption("on") || word.isOption("off") else {
                return unsafe resp.out.error(RedisError.syntax)
            }
            unsafe resp.out.ok()
        case "reply":
            let word = unsafe words[2]
            if unsafe word.isOption("on") {
                unsafe session.pointee.replies = .on
                unsafe resp.out.ok()
            } else if unsafe word.isOption("off") {
                unsafe session.pointee.replies = .off
            } else if unsafe word.isOption("skip") {
                switch unsafe session.pointee.replies {
                case .on: unsafe session.pointee.replies = .skip
                case .skip: unsafe session.pointee.replies = .skipNext
                case .off, .skipNext: break
                }
            } else {
                unsafe resp.out.error(RedisError.syntax)
            }
        case "info":
            let text = unsafe clientLine(line, session)
            unsafe resp.out.verbatim("txt", text + "\n")
        case "pause", "unpause": unsafe pauseClients(words, into: &state.value.out)
        case "list", "kill", "unblock":
            unsafe listOrKillClients(session, words, into: &state.value.out)
        case "help": unsafe resp.out.help(.client)
        default: unsafe resp.out.unknownSubcommand(.client, name)
        }
    }

    private mutating func setInfo(
        _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords,
        into out: inout RESPWriter
    ) {
        guard unsafe Self.isName(words[3]) else {
            let isName = unsafe words[2].isOption("lib-name")
            return out.error(
                isName
                    ? "ERR lib-name cannot contain spaces, newlines or special characters."
                    : "ERR lib-ver cannot contain spaces, newlines or special characters.")
        }
        if unsafe words[2].isOption("lib-name") {
            unsafe session.pointee.libName = unsafe Array(words[3])
        } else if unsafe words[2].isOption("lib-ver") {
            unsafe session.pointee.libVersion = unsafe Array(words[3])
        } else {
            return unsafe out.error("ERR Unrecognized option '", word: words[2], "'")
        }
        out.ok()
    }

    mutating func clientLine(_ line: Line, _ session: UnsafeMutablePointer<RESPSession>)
        -> String
    {
        let age = unsafe (turn.nowMs - session.pointee.createdMs) / 1000
        let idle = unsafe (turn.nowMs - session.pointee.lastMs) / 1000
        let queued = unsafe session.pointee.queue.map { $0.entries.count } ?? -1
        let user =
            unsafe session.pointee.user.isEmpty
            ? "default" : String(decoding: session.pointee.user, as: UTF8.self)
        let input = line.input
        let multiBytes = unsafe session.pointee.queue?.bytes ?? 0
        let arriving = unsafe session.pointee.arriving?.capacity ?? 0
        let outputBytes = Int(line.blockCount) * BlockPool.blockBytes
        let ownBytes = MemoryLayout<Connection>.stride + MemoryLayout<RESPSession>.stride
        let total = ownBytes + Int(input.capacity) + arriving + multiBytes + outputBytes
        var text = "id=\(unsafe session.pointee.id) addr=\(unsafe session.pointee.address)"
        text += " laddr=\(unsafe session.pointee.local) fd=\(transport.fd(of: line))"
        text += " name=\(unsafe String(decoding: session.pointee.name, as: UTF8.self))"
        text += " age=\(age) idle=\(idle)"
        var flags = unsafe session.pointee.isSubscribed ? "P" : ""
        if unsafe session.pointee.isMonitor { flags += "O" }
        if unsafe session.pointee.isPaused { flags += "b" }
        if queued >= 0 { flags += "x" }
        if let tracking = unsafe session.pointee.tracking {
            flags += tracking.options.mode == .broadcast ? "tB" : "t"
        }
        text += " flags=\(flags.isEmpty ? "N" : flags)"
        // Client libraries read `db` as a number.
        let selected = unsafe store.selectArgument(of: session.pointee.context.table) ?? "0"
        text += Int(selected) == nil ? " db=-1 table=\(selected)" : " db=\(selected)"
        text += " sub=\(unsafe session.pointee.channels.count)"
        text += " psub=\(unsafe session.pointee.patterns.count)"
        text += " ssub=\(unsafe session.pointee.shardedChannels.count) multi=\(queued)"
        text += " qbuf=\(input.count) qbuf-free=\(Int(input.capacity) - input.count)"
        text += " argv-mem=\(arriving) multi-mem=\(multiBytes) rbs=0 rbp=0 obl=\(outputBytes)"
        text += " oll=0 omem=0 tot-mem=\(total) events=r"
        let command = unsafe session.pointee.lastCommand
        let hasSubcommands = !CommandTable.row(command).subcommands.isEmpty
        text += " cmd=\(command.rawValue)"
        if hasSubcommands { text += "|\(unsafe session.pointee.lastSubcommand)" }
        text += " user=\(user)"
        text += " redir=\(unsafe session.pointee.shownRedirect)"
        text += " resp=\(unsafe session.pointee.context.version)"
        text += " lib-name=\(unsafe String(decoding: session.pointee.libName, as: UTF8.self))"
        text += " lib-ver=\(unsafe String(decoding: session.pointee.libVersion, as: UTF8.self))"
        return text
    }

    // MARK: Subcommands

}
