import Files
import Monitoring
import Safety
import ShardRuntime
import TLS
import Wire

/// Uploads, downloads and listings of FTP, from the reply 150 to the last one.
///
/// The command, the data connection and its handshake may come in any order. `continueTransfer` is
/// called after each, and does whatever is possible by then.
extension FTPSession {
    /// Entries that one turn lists.
    private static var listedPerPageMax: Int { 200 }
    /// When a client is killed, its kernel closes the data connection as if the file were complete.
    /// The end of the control connection shows the difference, and follows within this time.
    private static var uploadGraceMs: UInt64 { 2 }

    func beginTransfer(_ command: FTPCommand, on shard: inout Shard) {
        let offset = self.offset
        let who = credential
        self.offset = 0
        let told = toldPartial.take()
        if shard.transport.requiresTLS, !protectsData {
            return reply(521, "This node requires TLS: send PROT P first", on: &shard)
        }
        guard hasWayForData else { return reply(.noDataConnection, on: &shard) }
        let isLikeLs = command.verb == .list || command.verb == .nlst
        let name = isLikeLs ? command.listedPath : command.argument
        guard let path = self.path(name, for: command.verb, on: &shard) else {
            return endTransfer(refusing: .badPath, on: &shard)
        }
        let client = TransferClient(who, payer, on: &shard)
        switch command.verb {
        case .stor, .appe:
            var options = UploadOptions()
            options.start = command.verb == .appe ? .end : .at(offset)
            let then = opening(FTPTransfer.upload)
            Upload.begin(path, options, for: client, on: &shard) { shard, result in
                if self.isOver, case .success(let upload) = result { upload.abort() }
                then(&shard, result)
            }
        case .retr:
            let then = opening(FTPTransfer.download)
            Download.begin(path, from: offset, for: client, on: &shard) { shard, result in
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
            let fail = opening(FTPTransfer.listing)
            guard
                let memory = TransferMemory.make(
                    of: nil, extra: extra, for: client.payer, fail, on: &shard)
            else { return }
            FileTree.statFile(
                path, as: who, on: &shard,
                then: asking { self.beginListing(form, name, at: path, $1, memory, on: &$0) })
        }
    }

    private func opening<Value>(_ transfer: @escaping (Value) -> FTPTransfer)
        -> Continuation<Value>
    {
        asking { shard, result in
            switch result {
            case .success(let value): self.start(transfer(value), on: &shard)
            case .failure(let failure): self.endTransfer(refusing: failure, on: &shard)
            }
        }
    }

    private func beginListing(
        _ form: FTPListing, _ name: [UInt8], at path: FilePath,
        _ found: Result<FileEntry, FileFailure>, _ memory: TransferMemory, on shard: inout Shard
    ) {
        let run = FTPListingRun(form, of: path.parent, memory)
        run.prefix = Array(name[..<(name.lastIndex(of: UInt8(ascii: "/")).map { $0 + 1 } ?? 0)])
        switch found {
        case .success(let entry) where entry.isFolder:
            return start(.listing(FTPListingRun(form, of: path, memory)), on: &shard)
        case .success where form == .facts: return endTransfer(refusing: .notFolder, on: &shard)
        case .success(let entry): run.add([entry], next: nil, nowMs: shard.turn.wallMs)
        case .failure(.notFound)
        where form != .facts && path.name.contains(where: "*?".utf8.contains):
            run.pattern = path.name
        case .failure(let failure): return endTransfer(refusing: failure, on: &shard)
        }
        start(.listing(run), on: &shard)
    }

    private func start(_ transfer: FTPTransfer, on shard: inout Shard) {
        self.transfer = transfer
        guard hasWayForData else { return endTransfer(.noDataConnection, on: &shard) }
        let wake = { (shard: inout Shard) in self.wakeData(on: &shard) }
        switch transfer {
        case .upload(let upload): upload.onReady = wake
        case .download(let download): download.onReady = wake
        case .listing: break
        }
        reply(150, "Opening the data connection", on: &shard)
        if let port = activePort.take() { connectData(to: port, on: &shard) }
        wakeData(on: &shard)
    }

    private func wakeData(on shard: inout Shard) {
        guard let data else { return }
        let connection = shard.transport.connection(data.connection)
        connection.isInputHeld = false
        shard.makeRunnable(connection)
    }

    // MARK: In progress

    /// Bytes that cannot be written yet stay in the connection's input, which stops reading when it is full.
    func takeData(_ connection: Connection, _ bytes: RawSpan) -> Int {
        var count = 0
        if case .upload(let upload) = transfer { count = upload.write(bytes) }
        data?.receivedCount += count
        connection.refundTurnShare(copiedBytes: count)
        if count < bytes.count { connection.isInputHeld = true }
        return count
    }

    func continueTransfer(on shard: inout Shard) {
        guard let transfer, let data else { return }
        let connection = shard.transport.connection(data.connection)
        guard connection.isOpen, isEstablished(connection, on: &shard) else { return }
        switch transfer {
        case .upload(let upload): continueUpload(upload, connection, on: &shard)
        case .download(let download):
            connection.phase = .streaming
            switch download.send(to: connection, on: &shard) {
            case .more: break
            case .done: finishSending(connection, on: &shard)
            case .failed: endTransfer(FTPReply(451, "The file could not be read"), on: &shard)
            }
        case .listing(let run): continueListing(run, connection, on: &shard)
        }
    }

    private func continueUpload(_ upload: Upload, _ connection: Connection, on shard: inout Shard) {
        if let failure = upload.failure { return endTransfer(FTPReply(failure), on: &shard) }
        guard let data, data.ends > 0, connection.unreadCount == 0 else { return }
        // Without TLS' own end, anybody on the way could have cut the file short.
        if shard.transport.tlsPhase(of: connection) == .open {
            return endTransfer(.brokenOff, on: &shard)
        }
        let dueMs = data.completeAtMs ?? shard.turn.nowMs + Self.uploadGraceMs
        self.data?.completeAtMs = dueMs
        if shard.turn.nowMs < dueMs {
            return shard.setDeadline(connection, .head, after: dueMs - shard.turn.nowMs)
        }
        let control = shard.transport.connection(self.control)
        guard control.isOpen else { return }
        upload.onReady = nil
        transfer = nil
        retire(connection, on: &shard)
        upload.finish(
            then: asking { shard, result in
                switch result {
                case .success: self.report(.complete, on: &shard)
                case .failure(let failure): self.report(FTPReply(failure), on: &shard)
                }
            })
    }

    private func continueListing(
        _ run: FTPListingRun, _ connection: Connection, on shard: inout Shard
    ) {
        connection.phase = .streaming
        if !run.text.isEmpty {
            let text = run.text
            guard shard.appendOutput(connection, text.bytes, isNeeded: true) else {
                return shard.close(connection)
            }
            run.text = []
        }
        guard let next = run.next else { return finishSending(connection, on: &shard) }
        guard !isAsking, connection.wantsOutput else { return }
        FileTree.listFolder(
            run.folder, after: next, limit: Self.listedPerPageMax, in: nil, as: credential,
            on: &shard,
            then: asking { shard, result in
                // The transfer may have ended meanwhile, and the next command waits for this call.
                guard self.transfer != nil else { return self.wakeControl(on: &shard) }
                switch result {
                case .success(let page):
                    run.add(page.entries, next: page.next, nowMs: shard.turn.wallMs)
                    self.wakeData(on: &shard)
                case .failure(let failure): self.endTransfer(FTPReply(failure), on: &shard)
                }
            })
    }

    private func wakeControl(on shard: inout Shard) {
        let connection = shard.transport.connection(control)
        connection.isInputHeld = false
        shard.makeRunnable(connection)
    }

    func dataIsDue(_ connection: Connection, on shard: inout Shard) {
        if connection.deadlineMeaning == .head {
            shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            return continueTransfer(on: &shard)
        }
        let isAlive =
            switch transfer {
            case nil: isAsking
            case .upload:
                connection.isInputHeld
                    || data?.receivedCount ?? 0 >= shard.settings.bodyBytesDue
            // A client that does not read is closed by the deadline of the send.
            case .download, .listing: !shard.isInHandshake(connection)
            }
        guard isAlive else { return shard.close(connection) }
        data?.receivedCount = 0
        shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
    }

    // MARK: The end

    /// All of a download or a listing is in the output. It is complete when that has left.
    private func finishSending(_ connection: Connection, on shard: inout Shard) {
        guard !connection.hasOutput else { return }
        retire(connection, on: &shard)
        endTransfer(.complete, on: &shard)
    }

    /// Ends a data connection cleanly. The kernel may still hold much of a download.
    private func retire(_ connection: Connection, on shard: inout Shard) {
        let ends = data.take()?.ends ?? 0
        if ends > (shard.transport.isSecure(connection) ? 1 : 0) { connection.markPeerEnded() }
        connection.phase = .head
        shard.beginLingeringClose(connection, forMs: ShardSettings.sendStallMs)
    }

    private func endTransfer(refusing failure: FileFailure, on shard: inout Shard) {
        closeData(on: &shard)
        reply(FTPReply(failure), on: &shard)
    }

    /// Closes the data connection. If a transfer is in progress, it ends with this reply.
    func endTransfer(_ outcome: FTPReply, on shard: inout Shard) {
        closeData(on: &shard)
        switch transfer.take() {
        case nil: return
        case .upload(let upload):
            upload.onReady = nil
            upload.abort()
        case .download(let download): download.onReady = nil
        case .listing: break
        }
        report(outcome, on: &shard)
    }

    private func report(_ outcome: FTPReply, on shard: inout Shard) {
        if outcome == .complete {
            shard.counters.ftpTransfersCompleted &+= 1
        } else {
            shard.counters.ftpTransfersFailed &+= 1
        }
        reply(outcome, on: &shard)
    }
}
