import Accounts
import Files
import Keyspace
import Wire

/// What each command of FTP does. The calls to the files check all access.
extension Shard {
    mutating func carryOut(_ command: FTPCommand, _ connection: Connection, _ session: FTPSession) {
        let renamed = session.renamed.take()
        switch command.verb {
        case .user, .pass: logIn(command, connection, session)
        case .auth: authorize(command, connection, session)
        case .pbsz, .prot: protect(command, connection, session)
        case .quit: endFTP(session, because: FTPReply(221, "Goodbye"))
        case .noop: reply(session, 200, "OK")
        case .allo: reply(session, 202, "No need to allocate")
        case .feat: reply(session, .features(hasTLS: transport.hasTLS))
        case .help: reply(session, .help)
        case .syst: reply(session, 215, "UNIX Type: L8")
        case .pwd: reply(session, .folder(session.folder.absolute, "is the current folder"))
        case .opts where command.word.hasPrefix("mlst"):
            reply(session, 200, "MLST OPTS type;size;modify;")
        case .opts where command.word == "utf8 on": reply(session, 200, "Names are always UTF-8")
        case .opts: reply(session, 501, "No such option")
        // Listings need type A. Files are never converted, so SIZE and REST mean the same in both.
        case .type: accept(command, of: ["i", "a", "a n", "l 8"], session)
        case .mode: accept(command, of: ["s"], session)
        case .stru: accept(command, of: ["f"], session)
        case .pasv, .epsv, .port, .eprt: prepareData(command, connection, session)
        case .rest:
            guard let offset = command.number else { return reply(session, 501, "Not a number") }
            session.offset = offset
            reply(session, 350, "The next transfer begins at \(offset)")
        case .abor:
            let wasRunning = session.transfer != nil
            endTransfer(session, .brokenOff)
            reply(session, wasRunning ? 226 : 225, "Aborted")
        case .stat where command.argument.isEmpty:
            reply(session, 211, session.transfer == nil ? "Ready" : "A transfer is in progress")
        case .mfmt:
            guard let (timeMs, name) = command.timeAndPath else {
                return reply(session, 501, "Send MFMT YYYYMMDDHHMMSS PATH")
            }
            guard let path = resolve(name, for: .mfmt, session) else { return }
            let text = String(
                decoding: "Modify=".utf8 + FTPTime.text(timeMs) + "; ".utf8 + name, as: UTF8.self)
            setFileTime(
                path, toMs: timeMs, as: session.credential,
                then: answer(session, FTPReply(213, text)))
        case .retr, .stor, .appe, .list, .nlst, .mlsd: beginTransfer(command, session)
        case .cdup: carryOut(FTPCommand(.cwd, Array("..".utf8)), connection, session)
        case .cwd, .mkd, .rmd, .dele, .rnfr, .rnto, .size, .mdtm, .mlst, .stat:
            let name = command.verb == .stat ? command.listedPath : command.argument
            guard let path = resolve(name, for: command.verb, session) else { return }
            carryOut(command.verb, on: path, renamed: renamed, session)
        }
    }

    private mutating func carryOut(
        _ verb: FTPCommand.Verb, on path: FilePath, renamed: FilePath?, _ session: FTPSession
    ) {
        let who = session.credential
        switch verb {
        case .mkd:
            makeFolder(path, as: who, then: answer(session, .folder(path.absolute, "is created")))
        case .rmd: removeFolder(path, as: who, then: answer(session, FTPReply(250, "Removed")))
        case .dele: deleteFile(path, as: who, then: answer(session, FTPReply(250, "Deleted")))
        case .rnto:
            guard let renamed else { return reply(session, 503, "Send RNFR first") }
            renameFile(renamed, to: path, as: who, then: answer(session, FTPReply(250, "Renamed")))
        case .size:
            // The length of an upload that broke off tells its client where to go on.
            session.toldPartial = nil
            partialSize(
                path, as: who,
                then: session.asking { shard, result in
                    guard case .success(let size?) = result else {
                        return shard.describe(path, for: verb, session)
                    }
                    session.toldPartial = (path, size)
                    shard.reply(session, 213, "\(size)")
                })
        default: describe(path, for: verb, session)
        }
    }

    private mutating func describe(
        _ path: FilePath, for verb: FTPCommand.Verb, _ session: FTPSession
    ) {
        statFile(
            path, as: session.credential,
            then: session.expecting { shard, entry in
                shard.reply(
                    session, session.reply(to: verb, entry, at: path, nowMs: shard.turn.wallMs))
            })
    }

    /// nil: the name is refused, and the client has been told.
    mutating func resolve(_ name: [UInt8], for verb: FTPCommand.Verb, _ session: FTPSession)
        -> FilePath?
    {
        let path = ftpPath(name, for: verb, session)
        if path == nil { reply(session, FTPReply(.badPath)) }
        return path
    }

    /// Many cameras change to `/` first, which has only the users' folders. So any other name in `/`
    /// means that name in the client's own folder.
    mutating func ftpPath(_ name: [UInt8], for verb: FTPCommand.Verb, _ session: FTPSession)
        -> FilePath?
    {
        guard let path = session.folder.resolving(name) else { return nil }
        guard !path.isRoot, path == path.home, let home = homeFolder(of: session.credential),
            path != home, let table = openFiles()
        else { return path }
        let takesFolder = [.cwd, .mkd, .rmd, .list, .nlst, .mlsd, .mlst, .stat].contains(verb)
        let caller = session.credential.caller(atMs: turn.wallMs).adding(.writesFiles)
        let call = FileCall<Void>(table: table, caller: caller) { _ in }
        return takesFolder && seesFolder(path, call) ? path : home.resolving(path.bytes)
    }

    private mutating func accept(_ command: FTPCommand, of words: [String], _ session: FTPSession) {
        if words.contains(command.word) { return reply(session, 200, "OK") }
        reply(session, 504, "Not implemented for this parameter")
    }

    private func answer(_ session: FTPSession, _ reply: FTPReply) -> FTPSession.Continuation<Void> {
        session.expecting { shard, _ in shard.reply(session, reply) }
    }
}

extension FTPSession {
    typealias Continuation<Value> = (inout Shard, Result<Value, FileFailure>) -> Void

    /// Holds further commands back until a call to the files has ended.
    func asking<Value>(_ then: @escaping Continuation<Value>) -> Continuation<Value> {
        isAsking = true
        return { shard, result in
            self.isAsking = false
            if !self.isOver { then(&shard, result) }
        }
    }

    /// The same, and a failure becomes the reply.
    func expecting<Value>(_ then: @escaping (inout Shard, Value) -> Void) -> Continuation<Value> {
        asking { shard, result in
            switch result {
            case .success(let value): then(&shard, value)
            case .failure(let failure): shard.reply(self, FTPReply(failure))
            }
        }
    }

    /// Completes a command that only had to look at a file or a folder.
    fileprivate func reply(
        to verb: FTPCommand.Verb, _ entry: FileEntry, at path: FilePath, nowMs: Int64
    ) -> FTPReply {
        func line(_ form: FTPListing) -> [String] {
            [
                String(
                    decoding: form.text(of: entry, name: path.absolute, nowMs: nowMs), as: UTF8.self
                )
            ]
        }
        switch verb {
        case .cwd:
            guard entry.isFolder else { return FTPReply(.notFolder) }
            folder = path
            return FTPReply(250, "OK")
        case .rnfr:
            renamed = path
            return FTPReply(350, "Send RNTO")
        case .size: return entry.isFolder ? FTPReply(.isFolder) : FTPReply(213, "\(entry.size)")
        case .mdtm:
            return FTPReply(213, String(decoding: FTPTime.text(entry.timeMs), as: UTF8.self))
        case .mlst: return FTPReply(250, "Facts", lines: line(.facts))
        default:
            if entry.isFolder { return FTPReply(504, "List a folder with LIST or MLSD") }
            return FTPReply(213, "Status", lines: line(.long))
        }
    }
}
