import Accounts
import HTTPAPI
import Storage
import Buffers
import Compression
import Keyspace
import Wire

/// The table API for one key: turns a request into work for the key's shard, and carries out that
/// work.
extension Shard {
    // MARK: Asking

    /// Answers a request for one key, or forwards it to the key's shard.
    mutating func routeKey(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath
    ) {
        var shape = request.shapeOfLongReply(shape)
        var work = unsafe TableWork(kind: .get, table: 0, hash: 0, key: path.key)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        case .patch: work.kind = .patch
        default: work.kind = .delete
        }
        unsafe work.ifMatch = unsafe request.field(.ifMatch)
        unsafe work.ifNoneMatch = unsafe request.field(.ifNoneMatch)
        if !identify(request, &work) {
            guard work.kind == .get else {
                return replyError(line, shape, .unauthorized, tokenRefusal(request))
            }
            if unsafe state.pointee.shardCount > 1 { rememberCaller(Credential(), of: request) }
        }
        if store.isInCluster, work.kind != .get { shape.insert(.withToken) }
        guard let consistency = request.consistency else {
            return replyError(line, shape, .badRequest, .badConsistency)
        }
        work.consistency = consistency
        if let refusal = prepare(&work, request) {
            return replyError(line, shape, refusal.status, refusal.sentence)
        }
        guard let table = unsafe store.table(path.table, for: work.asker, writes: work.kind == .put)
        else {
            if work.kind != .put, unsafe pass(work, inUnknown: path.table, line, request, shape) {
                return
            }
            if work.kind != .put, needsAgreement(nil, consistency, isRead: work.kind == .get) {
                return unsafe propose(work, inUnknown: path.table, line, shape)
            }
            return unsafe replyOutcome(
                line, shape,
                work.kind == .put ? store.tableRefusal(path.table, work.asker) : .keyNotFound
            )
        }
        // The fast path does not count requests, so it is off when `--rate` applies to all of them.
        if !accounts.rates.countsAll {
            unsafe http.plainTable.remember(request.rawPath, key: path.key, table)
        }
        work.table = table
        // On one node 'strong' means that the write is on the disk.
        work.needsSync = consistency == .strong
        work.hash = unsafe store.keyspace.hashing.hash(table, work.key)
        addLocalRights(&work, line, request)
        work.isHead = shape.contains(.headOnly)

        switch submit(work, from: line, ticket: { [shape] in $0.awaitAnswer(line, shape) }) {
        case .done(let outcome): replyOutcome(line, shape, outcome)
        case .pending: break
        case .busy: replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
    }

    /// Other nodes may have records in a spread table that this node does not know. False: the table
    /// is not spread.
    @inline(never)
    private mutating func pass(
        _ work: TableWork, inUnknown table: UnsafeRawBufferPointer, _ line: Line,
        _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        guard store.share != nil, case let name = unsafe Array(table), isSpread(named: name) else {
            return false
        }
        var work = work
        addLocalRights(&work, line, request)
        work.isHead = shape.contains(.headOnly)
        switch pass(work, inUnknown: name, from: line, ticket: { $0.awaitAnswer(line, shape) }) {
        case .done(let outcome): replyOutcome(line, shape, outcome)
        case .pending: break
        case .busy: replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
        return true
    }

    /// Finds out who sent the request. False: it has no valid credentials, so it may not write.
    mutating func identify(_ request: borrowing Request, _ work: inout TableWork) -> Bool {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        if unsafe authorization == nil, unsafe apiKey == nil { return false }
        switch unsafe accounts.authenticator.caller(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000,
            owners: store.owners)
        {
        case .nobody, .invalid: return false
        case let caller:
            work.asker = caller.asker
            if request.method == .get { rememberCaller(credential(of: caller), of: request) }
            if let met = accounts.authenticator.takeNewOwner() { storeOwner(met.id, met.name) }
            return true
        }
    }

    /// Checks the query and the body, which needs no record. Nil: both are valid.
    @inline(__always)
    private mutating func prepare(
        _ work: inout TableWork, _ request: borrowing Request
    ) -> (status: HTTPStatus, sentence: ErrorText)? {
        guard work.kind == .put || work.kind == .patch else {
            return request.queryItems.isEmpty ? nil : preparePlace(&work, request)
        }
        return prepareWrite(&work, request)
    }

    @inline(__always)
    mutating func prepareWrite(
        _ work: inout TableWork, _ request: borrowing Request
    ) -> (status: HTTPStatus, sentence: ErrorText)? {
        if let type = unsafe request.field(.contentType),
            unsafe !Request.isJSON(type.bytes, orPatch: work.kind == .patch)
        {
            return (.unsupportedMediaType, .notSentAsJSON)
        }
        switch unsafe TTL.find(in: request.queryItems, request.bytes.bytes) {
        case .absent: break
        case .lasts(let milliseconds): work.ttlMs = milliseconds
        case .malformed: return (.badRequest, .badTTL)
        }
        if work.kind == .patch {
            unsafe work.value = unsafe request.body
        } else {
            switch unsafe BodyMember.value.find(in: request.body) {
            case .found(let place):
                unsafe work.value = unsafe UnsafeRawBufferPointer(rebasing: request.body[place])
            case .refused(let fault):
                return unsafe (
                    .badRequest, BodyMember.value.sentence(fault, in: request.body)
                )
            }
        }
        let count = unsafe work.value.count
        if count > store.limits.valueBytesMax {
            return (.contentTooLarge, .valueTooLong(count, max: store.limits.valueBytesMax))
        }
        return nil
    }

    // MARK: Doing

    /// Carries out work on a key of this shard. The outcome is valid until the next work. If it
    /// says `mustWait`, the caller passes the work to `waitForRoom`.
    mutating func runWork(_ work: TableWork) -> Outcome {
        if followsWaitingWrite(work) { return .later }
        var outcome = outcome(of: work)
        outcome.table = work.table
        if work.needsSync { outcome.needsSync = true }
        if work.kind != .get {
            announceChanges()
            if store.limits.quota != nil {
                outcome.extras.quotaOwner = work.asker.principal.rawValue
            }
        }
        if work.form == .value { showValue(&outcome, of: work) }
        if outcome.recordShown?.1.mayBeLongText == true { render(&outcome, of: work) }
        if work.form == .value, !work.isDraft, !outcome.mustWait { countUse(work, outcome) }
        return outcome
    }

    @inline(always)
    private mutating func outcome(of work: TableWork) -> Outcome {
        let key = unsafe Key(work.table, work.key, hash: work.hash)
        if work.kind == .get {
            return work.form.rawValue <= TableWork.Form.value.rawValue
                ? read(work, key) : readUnusual(work, key)
        }
        if work.kind.rawValue >= TableWork.Kind.logStep.rawValue {
            if work.kind == .logStep { return runLogStep(work, key) }
            if let refusal = readRefusal(work, store.keyspace.get(key, at: turn.wallMs)) {
                return refusal
            }
            let count =
                work.form == .total
                ? 0 : unsafe store.feed.interest.listeners(of: work.table, work.hash, work.key)
            return Outcome(status: .ok, body: .count(count + work.subscribersElsewhere))
        }

        // The reply contains the record, so there must be memory for it before anything is written.
        if unsafe work.value.count > ReplyMemory.inlineBytesMax,
            unsafe !clientMemory.hasRoom(work.value.count)
        {
            replyMemory.callForRoom()
            return .error(.serviceUnavailable, Outcome.tooMuchHeld)
        }
        let record = store.keyspace.get(key, at: turn.wallMs)
        let access = store.writing(work.table, work.asker)
        if let refusal = accessRefusal(work, record, access) { return refusal }
        if unsafe work.ifMatch != nil || work.ifNoneMatch != nil,
            let refusal = conditionRefusal(work, record)
        {
            return refusal
        }
        if store.isHeldBack(work.asker), work.grows, !work.isDraft {
            var outcome = Outcome.error(
                .serviceUnavailable,
                "You write faster than snapshots shorten the journal: try again")
            outcome.extras.retryAfterS = 1
            return outcome
        }
        var command = unsafe Command(
            .put, key, by: work.asker.principal,
            reach: access.reach(at: work.key, deletes: work.kind == .delete),
            value: work.form == .record
                ? Value(.json, work.value)
                : Value(.bytes, work.value, contentType: work.contentType))
        if work.ttlMs > 0 { command.expiry = .at(turn.wallMs + work.ttlMs) }
        store.keyspace.sparesReserve = work.asker.rights.contains(.sparesReserve)
        defer { store.keyspace.sparesReserve = false }
        switch work.kind {
        case .publish: return publish(work, isJSON: true)
        case .check: return Outcome(status: .ok, body: .none)
        case .get, .put, .logStep, .listeners: break
        case .addUse: return addUse(work, command)
        case .append: return appendOutcome(work, command, record)
        case .delete: command.kind = .delete
        case .patch:
            guard let record else { return .keyNotFound }
            // The reply contains the whole value, not only what the patch changes.
            if let refusal = readRefusal(work, record) { return refusal }
            guard mayPatch(record, work) else { return .later }
            command.expiry = work.ttlMs > 0 ? command.expiry : .keep
            return unsafe patch(command, record, work.value)
        }
        return outcome(of: command)
    }

    @inline(never)
    private mutating func readUnusual(_ work: TableWork, _ key: Key) -> Outcome {
        switch work.form {
        case .place: place(work, key)
        case .log: runLogStep(work, key)
        default: showUsage(work, key)
        }
    }

    private mutating func read(_ work: TableWork, _ key: Key) -> Outcome {
        let stored = store.keyspace.get(key, at: turn.wallMs)
        if let refusal = readRefusal(work, stored) { return refusal }
        guard let record = stored else { return .keyNotFound }
        // Non-public data is never compressed. The compressed length would reveal how much of it
        // matches data that an attacker has placed beside it.
        let isCompressible =
            record.valueCount >= ReplyMemory.inlineBytesMax && store.shows(record, to: .nobody)
        if let field = unsafe work.ifNoneMatch {
            guard
                let matches = unsafe EntityTag.matches(
                    field.bytes, version: record.version, stamp: record.stamp)
            else { return Self.malformedTag }
            if matches {
                var same = Outcome(
                    status: .notModified, body: .none, tag: (record.version, record.stamp))
                same.extras.isCompressible = isCompressible
                unsafe same.extras.heldCoding = EntityTag.heldCoding(
                    field.bytes, version: record.version, stamp: record.stamp)
                return same
            }
        }
        var found = Outcome.record(.ok, record)
        found.extras.isCompressible = isCompressible
        if store.commitPoint.mustDelay(record) {
            found.position = store.keyspace.position
        }
        return found
    }

    /// Why the client may not read the key; nil if it may.
    @inline(__always)
    mutating func readRefusal(_ work: TableWork, _ record: Record?) -> Outcome? {
        let access = store.reading(work.table, work.asker)
        if access.reach == .all { return nil }
        let isOpen = record.map { access.covers($0) } ?? (unsafe access.admits(work.key))
        return isOpen ? nil : unseen(work, record)
    }

    @inline(never)
    private mutating func unseen(_ work: TableWork, _ record: Record?) -> Outcome {
        let rules = store.rules(of: work.table)
        if rules.read == .open {
            return .error(
                work.asker.isSignedIn ? .forbidden : .unauthorized,
                "This record was imported, or written over RESP by the admin or without a login: only the admin sees it here until the table has a read rule"
            )
        }
        guard work.asker.isSignedIn else {
            return .error(
                .unauthorized,
                "This table is not public: send Authorization: Bearer TOKEN, from POST /auth/NAME or, if its rule is granted, one whose read list names the key"
            )
        }
        return .error(.forbidden, Store.mayNotRead(rules, work.asker))
    }

    static var notOwner: StaticString {
        "Another user owns this record: only its owner and the admin may change it"
    }

    private static var malformedTag: Outcome {
        .error(
            .badRequest,
            "If-Match and If-None-Match take an ETag from a reply, a \"version\" in double quotes, or *"
        )
    }

    /// Why the client may not write the key; nil if it may.
    mutating func accessRefusal(_ work: TableWork, _ record: Record?) -> Outcome? {
        accessRefusal(work, record, store.writing(work.table, work.asker))
    }

    @inline(always)
    private mutating func accessRefusal(
        _ work: TableWork, _ record: Record?, _ access: Access
    ) -> Outcome? {
        guard unsafe access.reach(at: work.key, deletes: work.kind == .delete) != .nothing else {
            return .error(.forbidden, Store.mayNotWrite(store.rules(of: work.table), work.asker))
        }
        if let record, !access.covers(record) { return .error(.unauthorized, Self.notOwner) }
        return nil
    }

    /// Why a precondition refuses a write; nil if all hold.
    private mutating func conditionRefusal(_ work: TableWork, _ record: Record?) -> Outcome? {
        if let field = unsafe work.ifMatch {
            guard let matches = unsafe Self.matches(field, record, allowsWeak: false) else {
                return Self.malformedTag
            }
            guard let record else {
                return work.kind == .put
                    ? .error(.preconditionFailed, "There is no such record") : .keyNotFound
            }
            if !matches { return preconditionFailed(work, record) }
        }
        if let field = unsafe work.ifNoneMatch, work.kind != .append {
            guard let matches = unsafe Self.matches(field, record, allowsWeak: true) else {
                return Self.malformedTag
            }
            if matches, let record { return preconditionFailed(work, record) }
        }
        return nil
    }

    /// Whether a condition field matches the record. Nil if the field is malformed, even if there
    /// is no record: a malformed condition must not let a write pass.
    private static func matches(
        _ field: UnsafeRawBufferPointer, _ record: Record?, allowsWeak: Bool
    ) -> Bool? {
        unsafe EntityTag.matches(
            field.bytes, version: record?.version ?? 0, stamp: record?.stamp ?? Stamp(rawValue: 0),
            allowsWeak: allowsWeak)
    }

    /// The reply contains the present record if the client may read it.
    mutating func preconditionFailed(_ work: TableWork, _ record: Record) -> Outcome {
        guard store.shows(record, to: work.asker) else {
            return .error(.preconditionFailed, "The record does not meet the precondition")
        }
        return .record(.preconditionFailed, record)
    }

    private mutating func patch(
        _ command: consuming Command, _ record: Record, _ patch: UnsafeRawBufferPointer
    ) -> Outcome {
        if record.kind == .hash { return unsafe patchFields(command, patch) }
        guard record.kind == .json, unsafe JSONKind(of: record.value) == .object else {
            return .error(
                .conflict, "The value is not an object, so it can't be patched: replace it with PUT"
            )
        }
        if record.mayBeLongText { replyMemory.countRendering(record.valueCount) }
        let most = unsafe JSONMergePatch.countMax(patch: patch, target: record.value)
        let room = UnsafeMutableRawBufferPointer.allocate(byteCount: most, alignment: 8)
        defer { unsafe room.deallocate() }
        switch unsafe JSONMergePatch.apply(patch, to: record.value, into: room) {
        case .merged(let count):
            guard count <= store.limits.valueBytesMax else {
                return .error(
                    .contentTooLarge, "The patched value would be longer than --max-value allows")
            }
            command.value = unsafe Value(.json, UnsafeRawBufferPointer(rebasing: room[..<count]))
            var made = outcome(of: command)
            if made.status == .created { made.status = .ok }
            return made
        case .tooLarge, .tooManyMembers:
            return .error(.contentTooLarge, "The patch has too many members: apply it in parts")
        case .invalidPatch(let offset, let reason):
            return Outcome(status: .badRequest, body: .notJSON(offset, reason))
        case .invalidTarget:
            return .error(
                .conflict, "The value is not an object, so it can't be patched: replace it with PUT"
            )
        }
    }

    mutating func outcome(of command: borrowing Command) -> Outcome {
        let reply = store.change(command)
        switch reply.status {
        case .created, .updated, .found:
            guard let record = reply.record else { return .keyNotFound }
            // Every PUT answers 201, whether the key is new or not.
            var made = Outcome.record(.created, record)
            made.position = reply.position
            made.needsSync = command.key.table < ReservedTable.count
            return made
        case .deleted:
            return Outcome(
                status: .ok, body: .text("{\"message\":\"Deleted locally\"}"),
                position: reply.position)
        default:
            guard reply.status == .conditionFailed, let record = reply.record else {
                return outcome(refused: reply.status)
            }
            return .record(.preconditionFailed, record)
        }
    }

    @inline(never)
    mutating func outcome(refused status: Reply.Status) -> Outcome {
        switch status {
        case .created, .updated, .found, .deleted, .missing: return .keyNotFound
        case .notOwner:
            return .error(.unauthorized, Self.notOwner)
        case .conditionFailed: return .error(.preconditionFailed, "There is no such record")
        case .outOfMemory: return .outOfMemory
        case .overQuota:
            return .error(
                .insufficientStorage,
                "This write would exceed the owner's quota of keys or bytes: delete records")
        case .tooLarge, .grownTooLarge:
            return .error(
                .contentTooLarge, "The key or the value is too long: --max-value has the limit")
        case .unwritable: return store.journalRefusal
        }
    }

    // MARK: Replies

    /// Writes an outcome of this shard as a reply.
    mutating func replyOutcome(_ line: Line, _ shape: ReplyShape, _ outcome: Outcome) {
        if outcome.position > 0 {
            line.revealedTurn = turn.number
        }
        if line.flags.contains(.logsRefusals) { logRefusal(line, outcome) }
        let count = outcome.bodyCount(store.owners)
        var writer = beginAnswer(
            line, shape, outcome.status, tag: outcome.tag, outcome.extras, count: count)
        guard !shape.contains(.headOnly), count > 0 else { return commit(line, writer) }
        if writer.hasRoom(count) {
            outcome.writeBody(store.owners, into: &writer)
            return commit(line, writer)
        }
        commit(line, writer)
        let isSent: Bool
        if let long = sharedText(outcome, count: count) {
            isSent = append(line, long, shape, outcome.extras)
        } else {
            let body = UnsafeMutableRawBufferPointer.allocate(byteCount: count, alignment: 8)
            defer { unsafe body.deallocate() }
            var bodyWriter = unsafe ByteWriter(
                body.baseAddress.unsafelyUnwrapped.assumingMemoryBound(to: UInt8.self),
                capacity: count)
            outcome.writeBody(store.owners, into: &bodyWriter)
            isSent = unsafe append(line, UnsafeRawBufferPointer(body))
        }
        if !isSent { close(line) }
    }

    /// Writes a reply from another shard's answer. A long body is sent without a copy.
    mutating func replyAnswer(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus,
        tag: (version: UInt64, stamp: Stamp)?, _ extras: AnswerExtras,
        _ body: UnsafeRawBufferPointer, _ long: SharedBytes? = nil
    ) {
        switch line.session {
        case .resp: return unsafe logInAnswered(line, status, body)
        case .ftp: return unsafe ftpLoginAnswered(line, status, body)
        default: break
        }
        if line.flags.contains(.logsRefusals) { unsafe logRefusal(line, status, body: body) }
        let writer = beginAnswer(
            line, shape, status, tag: tag, extras, count: body.count)
        commit(line, writer)
        if shape.contains(.headOnly) { return }
        let isSent =
            if let long {
                append(line, long, shape, extras)
            } else {
                unsafe append(line, body)
            }
        if !isSent { close(line) }
    }

    /// Adds a long body, compressed if `beginAnswer` has said so.
    private mutating func append(
        _ line: Line, _ long: SharedBytes, _ shape: ReplyShape, _ extras: AnswerExtras
    ) -> Bool {
        guard extras.isCompressible, shape.coding != .identity else {
            return append(line, LongPart(long))
        }
        return append(line, LongPart(long, of: CodedReply(shape.coding), endsReply: true))
    }

    /// Writes a reply whose text was put together here.
    mutating func replyText(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus, _ text: LongText
    ) {
        if line.flags.contains(.logsRefusals) {
            unsafe text.text.withUnsafeBytes { unsafe logRefusal(line, status, body: $0) }
        }
        let writer = beginAnswer(line, shape, status, tag: nil, .none, count: text.count)
        commit(line, writer)
        if !shape.contains(.headOnly), !append(line, text) { close(line) }
    }

    private mutating func beginAnswer(
        _ line: Line, _ shape: ReplyShape, _ status: HTTPStatus,
        tag: (version: UInt64, stamp: Stamp)?, _ extras: AnswerExtras, count: Int
    ) -> ByteWriter {
        var writer: ByteWriter
        let count = count &+ Int(extras.headLength)
        let isCoded = extras.isCompressible && shape.coding != .identity && status == .ok
        if let type = extras.valueType {
            writer = beginValue(line, shape, status, type: type, count: count)
        } else if status == .ok || status == .created, !isCoded,
            shape.isDisjoint(with: [.closes, .version10, .crossOrigin])
        {
            writer = self.writer(line)
            metrics.counters.answers2xx &+= 1
            if status == .ok {
                http.okHead.write(contentLength: count, into: &writer)
            } else {
                http.createdHead.write(contentLength: count, into: &writer)
            }
        } else {
            writer = beginReply(line, shape, status)
            if status.allowsBody {
                HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
                HTTPReplyHead.framing(
                    isCoded ? .chunked : .length(UInt64(count)), into: &writer)
            }
            if isCoded {
                HTTPReplyHead.field("Content-Encoding", shape.coding.name, into: &writer)
            }
        }
        if extras.isCompressible { HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer) }
        if let tag {
            HTTPReplyHead.begin("ETag", into: &writer)
            EntityTag.write(
                version: tag.version, stamp: tag.stamp,
                isCoded ? shape.coding : extras.heldCoding, into: &writer)
        }
        if extras.retryAfterS > 0 {
            HTTPReplyHead.field(
                "Retry-After", decimal: UInt64(extras.retryAfterS), into: &writer)
        }
        if shape.contains(.withToken) { writeToken(shape, into: &writer) }
        if extras.quotaOwner != 0 { writeQuota(of: extras.quotaOwner, into: &writer) }
        if extras.noStore { HTTPReplyHead.field("Cache-Control", "no-store", into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        return writer
    }
}
