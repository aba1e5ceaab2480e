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

    func handleTransferCommand(_ command: FTPCommand, on shard: inout Shard) {
        let offset = self.offset
        let user = credential
        self.offset = 0
        let reported = reportedPartial.take()
        if shard.transport.requiresTLS, !protectsData {
            return reply(521, "This node requires TLS: send PROT P first", on: &shard)
        }
        guard isDataConnectionPrepared else { return reply(.noDataConnection, on: &shard) }
        let isLikeLs = command.verb == .list || command.verb == .nlst
        let name = isLikeLs ? command.listedPath : command.argument
        guard let path = self.resolvePath(name, for: command.verb, on: &shard) else {
            return endTransfer(refusing: .badPath, on: &shard)
        }
        let client = TransferClient(credential: user, tenant: tenant)
        switch command.verb {
        case .stor, .appe:
            var options = UploadOptions()
            options.start = command.verb == .appe ? .end : .at(offset)
            if let reported, reported.path == path, options.start != .at(0) {
                options.start = .inPartial(command.verb == .appe ? reported.size : offset)
            }
            let then = startTransferOnSuccess(FTPTransfer.upload)
            Upload.begin(path, options, for: client, on: &shard) { shard, result in
                if self.isOver, case .success(let upload) = result { upload.abort() }
                then(&shard, result)
            }
        case .retr:
            let then = startTransferOnSuccess(FTPTransfer.download)
            Download.begin(path, from: offset, for: client, on: &shard) { shard, result in
                // curl stops at the length that SIZE has reported, and reports success.
                guard case .success(let download) = result, let reported, reported.path == path,
                    reported.size < download.entry.size
                else { return then(&shard, result) }
                let reason =
                    "SIZE returned the length of your interrupted upload: resume it, or skip SIZE"
                then(&shard, .failure(.unavailable(reason)))
            }
        default:
            let form: FTPListing = isLikeLs ? (command.verb == .list ? .long : .names) : .facts
            // NLST repeats the client's path on each line.
            let extra = Self.listedPerPageMax * name.count
            let fail = startTransferOnSuccess(FTPTransfer.listing)
            guard
                let memory = TransferMemory.reserve(
                    forSize: nil, extra: extra, for: client.tenant, then: fail, on: &shard)
            else { return }
            let then: FileCompletion<FileEntry> = pauseCommandsUntilResult {
                self.beginListing(form, name: name, at: path, found: $1, memory: memory, on: &$0)
            }
            FileCall.begin(as: user, then: then, on: &shard)?.statFile(path, on: &shard)
        }
    }

    private func startTransferOnSuccess<Value>(_ transfer: @escaping (Value) -> FTPTransfer)
        -> Continuation<Value>
    {
        pauseCommandsUntilResult { shard, result in
            switch result {
            case .success(let value): self.startTransfer(transfer(value), on: &shard)
            case .failure(let failure): self.endTransfer(refusing: failure, on: &shard)
            }
        }
    }

    private func beginListing(
        _ form: FTPListing, name: [UInt8], at path: FilePath,
        found: Result<FileEntry, FileFailure>, memory: TransferMemory, on shard: inout Shard
    ) {
        let run = FTPListingRun(form, of: path.parent, memory)
        run.prefix = Array(name[..<(name.lastIndex(of: UInt8(ascii: "/")).map { $0 + 1 } ?? 0)])
        switch found {
        case .success(let entry) where entry.isFolder:
            return startTransfer(.listing(FTPListingRun(form, of: path, memory)), on: &shard)
        case .success where form == .facts: return endTransfer(refusing: .notFolder, on: &shard)
        case .success(let entry): run.add([entry], next: nil, nowMs: shard.turn.wallMs)
        case .failure(.notFound)
        where form != .facts && path.name.contains(where: "*?".utf8.contains):
            run.pattern = path.name
        case .failure(let failure): return endTransfer(refusing: failure, on: &shard)
        }
        startTransfer(.listing(run), on: &shard)
    }

    private func startTransfer(_ transfer: FTPTransfer, on shard: inout Shard) {
        self.transfer = transfer
        guard isDataConnectionPrepared else { return endTransfer(.noDataConnection, on: &shard) }
        let wake = { (shard: inout Shard) in self.wakeDataConnection(on: &shard) }
        switch transfer {
        case .upload(let upload): upload.onReady = wake
        case .download(let download): download.onReady = wake
        case .listing: break
        }
        reply(150, "Opening the data connection", on: &shard)
        if let port = activePort.take() { connectToClient(port: port, on: &shard) }
        wakeDataConnection(on: &shard)
    }

    private func wakeDataConnection(on shard: inout Shard) {
        guard let data else { return }
        let connection = shard.transport.connection(data.connection)
        connection.isInputHeld = false
        shard.makeRunnable(connection)
    }

    // MARK: In progress

    /// Bytes that cannot be written yet stay in the connection's input, which stops reading when it is full.
    func receiveUploadData(_ connection: Connection, _ bytes: RawSpan) -> Int {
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
            switch download.sendNextPiece(to: connection, on: &shard) {
            case .more: break
            case .done: finishSending(connection, on: &shard)
            case .failed: endTransfer(FTPReply(451, "The file could not be read"), on: &shard)
            }
        case .listing(let run): continueListing(run, connection, on: &shard)
        }
    }

    private func continueUpload(_ upload: Upload, _ connection: Connection, on shard: inout Shard) {
        if let failure = upload.failure { return endTransfer(FTPReply(failure), on: &shard) }
        guard let data, data.inputEndCount > 0, connection.unreadCount == 0 else { return }
        // Without TLS' own end, anybody on the way could have cut the file short.
        if shard.transport.tlsPhase(of: connection) == .open {
            return endTransfer(.interrupted, on: &shard)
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
        closeGracefully(connection, on: &shard)
        upload.finish(
            then: pauseCommandsUntilResult { shard, result in
                switch result {
                case .success: self.reportTransferEnd(.complete, on: &shard)
                case .failure(let failure): self.reportTransferEnd(FTPReply(failure), on: &shard)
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
        guard !isAwaitingResult, connection.wantsOutput else { return }
        let then: FileCompletion<FolderPage> = pauseCommandsUntilResult { shard, result in
            // The transfer may have ended meanwhile, and the next command waits for this call.
            guard self.transfer != nil else { return self.wakeControlConnection(on: &shard) }
            switch result {
            case .success(let page):
                run.add(page.entries, next: page.next, nowMs: shard.turn.wallMs)
                self.wakeDataConnection(on: &shard)
            case .failure(let failure): self.endTransfer(FTPReply(failure), on: &shard)
            }
        }
        FileCall.begin(as: credential, then: then, on: &shard)?.listFolder(
            run.folder, after: next, limit: Self.listedPerPageMax, in: nil, on: &shard)
    }

    private func wakeControlConnection(on shard: inout Shard) {
        let connection = shard.transport.connection(control)
        connection.isInputHeld = false
        shard.makeRunnable(connection)
    }

    func handleDataTimeout(_ connection: Connection, on shard: inout Shard) {
        if connection.deadlineMeaning == .head {
            shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            return continueTransfer(on: &shard)
        }
        let isAlive =
            switch transfer {
            case nil: isAwaitingResult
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
        closeGracefully(connection, on: &shard)
        endTransfer(.complete, on: &shard)
    }

    /// Ends a data connection cleanly. The kernel may still hold much of a download.
    private func closeGracefully(_ connection: Connection, on shard: inout Shard) {
        let ends = data.take()?.inputEndCount ?? 0
        if ends > (shard.transport.isSecure(connection) ? 1 : 0) { connection.markPeerEnded() }
        connection.phase = .head
        shard.beginLingeringClose(connection, forMs: ShardSettings.sendStallMs)
    }

    private func endTransfer(refusing failure: FileFailure, on shard: inout Shard) {
        closeDataConnection(on: &shard)
        reply(FTPReply(failure), on: &shard)
    }

    /// Closes the data connection. If a transfer is in progress, it ends with this reply.
    func endTransfer(_ outcome: FTPReply, on shard: inout Shard) {
        closeDataConnection(on: &shard)
        switch transfer.take() {
        case nil: return
        case .upload(let upload):
            upload.onReady = nil
            upload.abort()
        case .download(let download): download.onReady = nil
        case .listing: break
        }
        reportTransferEnd(outcome, on: &shard)
    }

    private func reportTransferEnd(_ outcome: FTPReply, on shard: inout Shard) {
        if outcome == .complete {
            FTPMetrics.transfersCompleted.add(1, onShard: shard.shardIndex)
        } else {
            FTPMetrics.transfersFailed.add(1, onShard: shard.shardIndex)
        }
        reply(outcome, on: &shard)
    }
}
