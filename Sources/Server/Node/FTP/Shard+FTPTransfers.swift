import Accounts
import Files
import Monitoring
import Safety
import TLS
import Wire

/// Uploads, downloads and listings of FTP, from the reply 150 to the last one.
///
/// The command, the data connection and its handshake may come in any order. `continueTransfer` is
/// called after each, and does whatever is possible by then.
extension Shard {
    /// Entries that one turn lists.
    private static var listedPerPageMax: Int { 200 }
    /// When a client is killed, its kernel closes the data connection as if the file were complete.
    /// The end of the control connection shows the difference, and follows within this time.
    private static var uploadGraceMs: UInt64 { 2 }

    mutating func beginTransfer(_ command: FTPCommand, _ session: FTPSession) {
        let offset = session.offset
        let who = session.credential
        session.offset = 0
        let told = session.toldPartial.take()
        if transport.requiresTLS, !session.protectsData {
            return reply(session, 521, "This node requires TLS: send PROT P first")
        }
        guard session.hasWayForData else { return reply(session, .noDataConnection) }
        let isLikeLs = command.verb == .list || command.verb == .nlst
        let name = isLikeLs ? command.listedPath : command.argument
        guard let path = ftpPath(name, for: command.verb, session) else {
            return endTransfer(session, refusing: .badPath)
        }
        let client = TransferClient(who, session.payer, on: &self)
        switch command.verb {
        case .stor, .appe:
            var options = UploadOptions()
            options.start = command.verb == .appe ? .end : .at(offset)
            let then = opening(session, FTPTransfer.upload)
            beginUpload(path, options, for: client) { shard, result in
                if session.isOver, case .success(let upload) = result { shard.abortUpload(upload) }
                then(&shard, result)
            }
        case .retr:
            let then = opening(session, FTPTransfer.download)
            beginDownload(path, from: offset, for: client) { shard, result in
                // curl stops at the length that SIZE has told, and reports success.
                guard case .success(let download) = result, let told, told.path == path,
                    told.size < download.entry.size
                else { return then(&shard, result) }
                let why =
                    "SIZE returned the length of your interrupted upload: resume it, or skip SIZE"
                then(&shard, .failure(.unavailable(why)))
            }
        default:
            let form: FTPListing = isLikeLs ? (command.verb == .list ? .long : .names) : .facts
            // NLST repeats the client's path on each line.
            let extra = Self.listedPerPageMax * name.count
            let fail = opening(session, FTPTransfer.listing)
            guard let memory = reserveTransfer(of: nil, extra: extra, for: client.payer, fail)
            else { return }
            statFile(
                path, as: who,
                then: session.asking { $0.beginListing(form, name, at: path, $1, memory, session) })
        }
    }

    private func opening<Value>(
        _ session: FTPSession, _ transfer: @escaping (Value) -> FTPTransfer
    ) -> FTPSession.Continuation<Value> {
        session.asking { shard, result in
            switch result {
            case .success(let value): shard.start(transfer(value), session)
            case .failure(let failure): shard.endTransfer(session, refusing: failure)
            }
        }
    }

    private mutating func beginListing(
        _ form: FTPListing, _ name: [UInt8], at path: FilePath,
        _ found: Result<FileEntry, FileFailure>, _ memory: TransferMemory, _ session: FTPSession
    ) {
        let run = FTPListingRun(form, of: path.parent, memory)
        run.prefix = Array(name[..<(name.lastIndex(of: UInt8(ascii: "/")).map { $0 + 1 } ?? 0)])
        switch found {
        case .success(let entry) where entry.isFolder:
            return start(.listing(FTPListingRun(form, of: path, memory)), session)
        case .success where form == .facts: return endTransfer(session, refusing: .notFolder)
        case .success(let entry): run.add([entry], next: nil, nowMs: turn.wallMs)
        case .failure(.notFound)
        where form != .facts && path.name.contains(where: "*?".utf8.contains):
            run.pattern = path.name
        case .failure(let failure): return endTransfer(session, refusing: failure)
        }
        start(.listing(run), session)
    }

    private mutating func start(_ transfer: FTPTransfer, _ session: FTPSession) {
        session.transfer = transfer
        guard session.hasWayForData else { return endTransfer(session, .noDataConnection) }
        let wake = { (shard: inout Shard) in shard.wakeData(of: session) }
        switch transfer {
        case .upload(let upload): upload.onReady = wake
        case .download(let download): download.onReady = wake
        case .listing: break
        }
        reply(session, 150, "Opening the data connection")
        if let port = session.activePort.take() { connectData(to: port, session) }
        wakeData(of: session)
    }

    private mutating func wakeData(of session: FTPSession) {
        guard let data = session.data else { return }
        let connection = transport.connection(data.connection)
        connection.flags.remove(.awaitsFile)
        makeRunnable(connection)
    }

    // MARK: In progress

    /// Bytes that cannot be written yet stay in the connection's input, which stops reading when it is full.
    mutating func takeFTPData(
        _ connection: Connection, _ session: FTPSession, _ bytes: RawSpan
    ) -> Int {
        var count = 0
        if case .upload(let upload) = session.transfer { count = upload.write(bytes) }
        session.data?.receivedCount += count
        // The disk limits an upload, and copying is quick. So it gets more than a request's share.
        connection.turnBytes &+= Int32(truncatingIfNeeded: count - count / 8)
        if count < bytes.count { connection.flags.insert(.awaitsFile) }
        return count
    }

    mutating func continueTransfer(_ session: FTPSession) {
        guard let transfer = session.transfer, let data = session.data else { return }
        let connection = transport.connection(data.connection)
        guard connection.state == .open, isEstablished(connection, session) else { return }
        switch transfer {
        case .upload(let upload): continueUpload(upload, connection, session)
        case .download(let download):
            connection.phase = .streaming
            switch send(download, to: connection) {
            case .more: break
            case .done: finishSending(connection, session)
            case .failed: endTransfer(session, FTPReply(451, "The file could not be read"))
            }
        case .listing(let run): continueListing(run, connection, session)
        }
    }

    private mutating func continueUpload(
        _ upload: Upload, _ connection: Connection, _ session: FTPSession
    ) {
        if let failure = upload.failure { return endTransfer(session, FTPReply(failure)) }
        guard let data = session.data, data.ends > 0, connection.input.count == 0 else { return }
        // Without TLS' own end, anybody on the way could have cut the file short.
        if transport.tlsPhase(of: connection) == .open { return endTransfer(session, .brokenOff) }
        let dueMs = data.completeAtMs ?? turn.nowMs + Self.uploadGraceMs
        session.data?.completeAtMs = dueMs
        if turn.nowMs < dueMs { return setDeadline(connection, .head, after: dueMs - turn.nowMs) }
        let control = transport.connection(session.control)
        guard control.state == .open else { return }
        upload.onReady = nil
        session.transfer = nil
        retire(connection, session)
        finishUpload(
            upload,
            then: session.asking { shard, result in
                switch result {
                case .success: shard.report(.complete, session)
                case .failure(let failure): shard.report(FTPReply(failure), session)
                }
            })
    }

    private mutating func continueListing(
        _ run: FTPListingRun, _ connection: Connection, _ session: FTPSession
    ) {
        connection.phase = .streaming
        if !run.text.isEmpty {
            let text = run.text
            guard append(connection, text.bytes, isNeeded: true) else {
                return close(connection)
            }
            run.text = []
        }
        guard let next = run.next else { return finishSending(connection, session) }
        guard !session.isAsking, connection.blockCount < ShardSettings.streamBlocksMax else {
            return
        }
        listFolder(
            run.folder, after: next, limit: Self.listedPerPageMax, in: nil, as: session.credential,
            then: session.asking { shard, result in
                // The transfer may have ended meanwhile, and the next command waits for this call.
                guard session.transfer != nil else { return shard.wakeControl(of: session) }
                switch result {
                case .success(let page):
                    run.add(page.entries, next: page.next, nowMs: shard.turn.wallMs)
                    shard.wakeData(of: session)
                case .failure(let failure): shard.endTransfer(session, FTPReply(failure))
                }
            })
    }

    private mutating func wakeControl(of session: FTPSession) {
        let connection = transport.connection(session.control)
        connection.flags.remove(.awaitsFile)
        makeRunnable(connection)
    }

    mutating func dataIsDue(_ connection: Connection, _ session: FTPSession) {
        if connection.deadlineMeaning == .head {
            setDeadline(connection, .body, after: settings.bodyTimeoutMs)
            return continueTransfer(session)
        }
        let isAlive =
            switch session.transfer {
            case nil: session.isAsking
            case .upload:
                connection.flags.contains(.awaitsFile)
                    || session.data?.receivedCount ?? 0 >= settings.bodyBytesDue
            // A client that does not read is closed by the deadline of the send.
            case .download, .listing: !isInHandshake(connection)
            }
        guard isAlive else { return close(connection) }
        session.data?.receivedCount = 0
        setDeadline(connection, .body, after: settings.bodyTimeoutMs)
    }

    // MARK: The end

    /// All of a download or a listing is in the output. It is complete when that has left.
    private mutating func finishSending(_ connection: Connection, _ session: FTPSession) {
        guard connection.firstBlock == ConnectionSlot.noBlock else { return }
        retire(connection, session)
        endTransfer(session, .complete)
    }

    /// Ends a data connection cleanly. The kernel may still hold much of a download.
    private mutating func retire(_ connection: Connection, _ session: FTPSession) {
        let ends = session.data.take()?.ends ?? 0
        if ends > (transport.isSecure(connection) ? 1 : 0) { connection.flags.insert(.peerEnded) }
        connection.phase = .head
        linger(connection, forMs: ShardSettings.sendStallMs)
    }

    private mutating func endTransfer(_ session: FTPSession, refusing failure: FileFailure) {
        closeData(of: session)
        reply(session, FTPReply(failure))
    }

    /// Closes the data connection. If a transfer is in progress, it ends with this reply.
    mutating func endTransfer(_ session: FTPSession, _ outcome: FTPReply) {
        closeData(of: session)
        switch session.transfer.take() {
        case nil: return
        case .upload(let upload):
            upload.onReady = nil
            abortUpload(upload)
        case .download(let download): download.onReady = nil
        case .listing: break
        }
        report(outcome, session)
    }

    private mutating func report(_ outcome: FTPReply, _ session: FTPSession) {
        if outcome == .complete {
            metrics.counters.ftpTransfersCompleted &+= 1
        } else {
            metrics.counters.ftpTransfersFailed &+= 1
        }
        reply(session, outcome)
    }
}
