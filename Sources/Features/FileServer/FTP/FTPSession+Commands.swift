import Accounts
import Files
import Keyspace
import ShardRuntime
import Storage
import Wire

/// What each command of FTP does. The calls to the files check all access.
extension FTPSession {
    func execute(_ command: FTPCommand, _ connection: Connection, on shard: inout Shard) {
        let renameSource = self.renameSource.take()
        switch command.verb {
        case .user, .pass: logIn(command, connection, on: &shard)
        case .auth: handleAuthTLS(command, connection, on: &shard)
        case .pbsz, .prot: setDataProtection(command, connection, on: &shard)
        case .quit: end(because: FTPReply(221, "Goodbye"), on: &shard)
        case .noop: reply(200, "OK", on: &shard)
        case .allo: reply(202, "No need to allocate", on: &shard)
        case .feat: reply(.features(hasTLS: shard.transport.hasTLS), on: &shard)
        case .help: reply(.help, on: &shard)
        case .syst: reply(215, "UNIX Type: L8", on: &shard)
        case .pwd: reply(.folder(folder.absolute, message: "is the current folder"), on: &shard)
        case .opts where command.keyword.hasPrefix("mlst"):
            reply(200, "MLST OPTS type;size;modify;", on: &shard)
        case .opts where command.keyword == "utf8 on":
            reply(200, "Names are always UTF-8", on: &shard)
        case .opts: reply(501, "No such option", on: &shard)
        // Listings need type A. Files are never converted, so SIZE and REST mean the same in both.
        case .type: acceptParameter(of: command, oneOf: ["i", "a", "a n", "l 8"], on: &shard)
        case .mode: acceptParameter(of: command, oneOf: ["s"], on: &shard)
        case .stru: acceptParameter(of: command, oneOf: ["f"], on: &shard)
        case .pasv, .epsv, .port, .eprt: prepareDataConnection(command, connection, on: &shard)
        case .rest:
            guard let offset = command.number else { return reply(501, "Not a number", on: &shard) }
            self.offset = offset
            reply(350, "The next transfer begins at \(offset)", on: &shard)
        case .abor:
            let wasRunning = transfer != nil
            endTransfer(.interrupted, on: &shard)
            reply(wasRunning ? 226 : 225, "Aborted", on: &shard)
        case .stat where command.argument.isEmpty:
            reply(211, transfer == nil ? "Ready" : "A transfer is in progress", on: &shard)
        case .mfmt:
            guard let (timeMs, name) = command.timeAndPath else {
                return reply(501, "Send MFMT YYYYMMDDHHMMSS PATH", on: &shard)
            }
            guard let path = resolveOrRefuse(name, for: .mfmt, on: &shard) else { return }
            let text = String(
                decoding: "Modify=".utf8 + FTPTime.format(timeMs) + "; ".utf8 + name, as: UTF8.self)
            beginChange(replying: FTPReply(213, text), on: &shard)?.setFileTime(
                path, toMs: timeMs, on: &shard)
        case .retr, .stor, .appe, .list, .nlst, .mlsd: handleTransferCommand(command, on: &shard)
        case .cdup: execute(FTPCommand(.cwd, Array("..".utf8)), connection, on: &shard)
        case .cwd, .mkd, .rmd, .dele, .rnfr, .rnto, .size, .mdtm, .mlst, .stat:
            let name = command.verb == .stat ? command.listedPath : command.argument
            guard let path = resolveOrRefuse(name, for: command.verb, on: &shard) else { return }
            execute(command.verb, at: path, renameSource: renameSource, on: &shard)
        }
    }

    private func execute(
        _ verb: FTPCommand.Verb, at path: FilePath, renameSource: FilePath?, on shard: inout Shard
    ) {
        switch verb {
        case .mkd:
            let created = FTPReply.folder(path.absolute, message: "is created")
            beginChange(replying: created, on: &shard)?.makeFolder(path, on: &shard)
        case .rmd:
            beginChange(replying: FTPReply(250, "Removed"), on: &shard)?.removeFolder(
                path, on: &shard)
        case .dele:
            if reportedPartial?.path == path { reportedPartial = nil }
            beginChange(replying: FTPReply(250, "Deleted"), on: &shard)?.deleteFile(
                path, on: &shard)
        case .rnto:
            guard let renameSource else { return reply(503, "Send RNFR first", on: &shard) }
            beginChange(replying: FTPReply(250, "Renamed"), on: &shard)?.renameFile(
                renameSource, to: path, on: &shard)
        case .size:
            // The length of an upload that broke off tells its client where to resume.
            reportedPartial = nil
            let then: FileCompletion<Int?> = pauseCommandsUntilResult { shard, result in
                guard case .success(let size?) = result else {
                    return self.replyFileStatus(path, for: verb, on: &shard)
                }
                self.reportedPartial = (path, size)
                self.reply(213, "\(size)", on: &shard)
            }
            FileCall.begin(as: credential, then: then, on: &shard)?.fetchPartialSize(
                path, on: &shard)
        default: replyFileStatus(path, for: verb, on: &shard)
        }
    }

    private func beginChange(replying success: FTPReply, on shard: inout Shard) -> FileCall<Void>? {
        FileCall.begin(as: credential, then: replyOnSuccess(success), on: &shard)
    }

    private func replyFileStatus(_ path: FilePath, for verb: FTPCommand.Verb, on shard: inout Shard)
    {
        let then: FileCompletion<FileEntry> = pauseCommandsUntilSuccess { shard, entry in
            let status = self.applyStatCommand(
                verb, entry: entry, at: path, nowMs: shard.turn.wallMs)
            self.reply(status, on: &shard)
        }
        FileCall.begin(as: credential, then: then, on: &shard)?.statFile(path, on: &shard)
    }

    /// nil: the name is refused, and the error reply has been sent.
    func resolveOrRefuse(_ name: [UInt8], for verb: FTPCommand.Verb, on shard: inout Shard)
        -> FilePath?
    {
        let path = self.resolvePath(name, for: verb, on: &shard)
        if path == nil { reply(FTPReply(.badPath), on: &shard) }
        return path
    }

    /// Many cameras change to `/` first, which has only the users' folders. So any other name in `/`
    /// means that name in the client's own folder.
    func resolvePath(_ name: [UInt8], for verb: FTPCommand.Verb, on shard: inout Shard) -> FilePath?
    {
        guard let path = folder.resolving(name) else { return nil }
        guard !path.isRoot, path == path.home,
            let home = credential.homeFolder(in: shard.store.owners),
            path != home, let table = FileTable.openTable(on: &shard)
        else { return path }
        let takesFolder = [.cwd, .mkd, .rmd, .list, .nlst, .mlsd, .mlst, .stat].contains(verb)
        let call = FileCall<Void>(in: table, of: shard.store, as: credential) { _ in }
        return takesFolder && call.maySeeFolder(path, in: &shard.store)
            ? path : home.resolving(path.bytes)
    }

    private func acceptParameter(
        of command: FTPCommand, oneOf allowed: [String], on shard: inout Shard
    ) {
        if allowed.contains(command.keyword) { return reply(200, "OK", on: &shard) }
        reply(504, "Not implemented for this parameter", on: &shard)
    }

    private func replyOnSuccess(_ reply: FTPReply) -> Continuation<Void> {
        pauseCommandsUntilSuccess { shard, _ in self.reply(reply, on: &shard) }
    }

    typealias Continuation<Value> = (inout Shard, Result<Value, FileFailure>) -> Void

    /// Holds further commands back until a call to the files has ended.
    func pauseCommandsUntilResult<Value>(then: @escaping Continuation<Value>) -> Continuation<Value>
    {
        isAwaitingResult = true
        return { shard, result in
            self.isAwaitingResult = false
            if !self.isOver { then(&shard, result) }
        }
    }

    /// The same, and a failure becomes the reply.
    func pauseCommandsUntilSuccess<Value>(_ then: @escaping (inout Shard, Value) -> Void)
        -> Continuation<Value>
    {
        pauseCommandsUntilResult { shard, result in
            switch result {
            case .success(let value): then(&shard, value)
            case .failure(let failure): self.reply(FTPReply(failure), on: &shard)
            }
        }
    }

    /// Completes a command that only had to look at a file or a folder.
    private func applyStatCommand(
        _ verb: FTPCommand.Verb, entry: FileEntry, at path: FilePath, nowMs: Int64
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
            renameSource = path
            return FTPReply(350, "Send RNTO")
        case .size: return entry.isFolder ? FTPReply(.isFolder) : FTPReply(213, "\(entry.size)")
        case .mdtm:
            return FTPReply(213, String(decoding: FTPTime.format(entry.timeMs), as: UTF8.self))
        case .mlst: return FTPReply(250, "Facts", lines: line(.facts))
        default:
            if entry.isFolder { return FTPReply(504, "List a folder with LIST or MLSD") }
            return FTPReply(213, "Status", lines: line(.long))
        }
    }
}
