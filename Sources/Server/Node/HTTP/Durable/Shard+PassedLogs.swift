import Accounts
import Buffers
import Cluster
import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// A request, or one step of a request, that a replica of its log carries out.
final class PassedLogRequest {
    /// Takes the reply's parts. The flow's end comes as a failure, or as nil if the reply is whole.
    enum Part {
        case bytes([UInt8])
        case end(DurableReply?)
    }

    fileprivate let name: KeyName
    fileprivate let request: [UInt8]
    fileprivate let memory: HeldBytes
    fileprivate let isWrite: Bool
    fileprivate var retry: Retry
    fileprivate var flow: Flow?
    fileprivate var hasBytes = false
    fileprivate var isLive = false
    /// nil once the reply has ended or the client has left.
    fileprivate var take: ((inout Shard, Part) -> Void)?

    fileprivate init(
        _ name: KeyName, _ request: [UInt8], _ memory: HeldBytes, isWrite: Bool, at nowMs: UInt64
    ) {
        self.name = name
        self.request = request
        self.memory = memory
        self.isWrite = isWrite
        retry = Retry(at: nowMs)
    }
}

/// The Durable Streams protocol for a log that this node does not hold.
///
/// This node identifies the client and checks the request. A replica then serves the request on a
/// guest, and the reply's bytes are sent on as they come. So long polls and events work unchanged.
extension Shard {
    /// The tag of the message that follows a whole reply. It has the replica's newest stamp.
    private static var endTag: UInt8 { 1 }

    /// Whether another node must carry out what concerns this log.
    func isForeign(_ name: LogName) -> Bool {
        store.mapView != nil && !serves(KeyName(table: name.table, key: name.key))
    }

    /// Whether the log has just come to this node, which may still lack its clients' writes.
    mutating func awaitsOwnWrites(_ name: LogName) -> Bool {
        let writes = lastWrites(in: KeyName(table: name.table, key: name.key).group)
        guard isSpread(named: name.table), !writes.allSatisfy({ isConfirmed($0) }) else {
            return false
        }
        afterWrites(writes) { _, _ in }
        return true
    }

    /// What the request whose head was just parsed is about.
    func pathKind(_ raw: RawSpan) -> TablePath.Kind {
        let range = http.head.path
        let path = raw.slice(range)
        return TablePath.parse(path, scratch: http.scratch).kind
    }

    // MARK: The first node

    /// Takes over the connection, which must have no pending reply, until the reply has ended.
    mutating func passLog(_ call: DurableCall, _ connection: Connection, body: RawSpan) {
        let shape = call.shape
        let live = call.request.live
        guard live == .no || (!takesNoStreams && mayListen(connection, as: call.payer)),
            let passed = passLog(
                call, at: call.name, step: nil, Array(body), token: clientToken(of: connection))
        else { return finish(call, .later(.tooBusy)) }
        passed.isLive = live != .no
        passed.take = { [unowned passed] shard, part in
            switch part {
            case .bytes(let bytes):
                guard shard.append(connection, bytes.bytes) else {
                    return shard.close(connection)
                }
                if connection.blockCount >= ShardSettings.frameBlocksMax {
                    passed.flow?.isPaused = true
                }
            case .end(let failure):
                shard.peers.passing.logRequests[connection.number] = nil
                connection.phase = .head
                connection.stream = .none
                if let failure, !passed.hasBytes {
                    shard.send(failure, on: connection, shape)
                } else if failure != nil || live == .events {
                    connection.flags.insert(.closeAfterReply)
                }
                shard.makeRunnable(connection)
            }
        }
        peers.passing.logRequests[connection.number] = passed
        connection.phase = .streaming
        connection.stream = .passed
    }

    /// Runs a step of a fork or a deletion at a replica of another log.
    mutating func pass(
        _ step: ForkStep, _ argument: [UInt8], at name: LogName, _ call: DurableCall,
        then: @escaping (inout Shard, Result<[UInt8], DurableReply>) -> Void
    ) {
        call.stepCount += 1
        wait(call)
        guard let passed = passLog(call, at: name, step: step, argument, token: nil) else {
            return then(&self, .failure(.later(.tooBusy)))
        }
        var result = Unpacker([])
        passed.take = { shard, part in
            switch part {
            case .bytes(let bytes): result = Unpacker(bytes)
            case .end(let failure?): then(&shard, .failure(failure))
            case .end(nil):
                let status = HTTPStatus(rawValue: result.take(UInt16.self)) ?? .serviceUnavailable
                let bytes = result.takeBytes()
                if status == .ok { return then(&shard, .success(bytes)) }
                then(&shard, .failure(DurableReply(status, error: ErrorText(foreignBody: bytes))))
            }
        }
    }

    /// nil: there is no memory for the request.
    private mutating func passLog(
        _ call: DurableCall, at name: LogName, step: ForkStep?, _ bytes: [UInt8], token: Stamp?
    ) -> PassedLogRequest? {
        var packer = Packer()
        packer.put(call.name.stored)
        pack(call.credential.caller(atMs: turn.wallMs), into: &packer)
        packer.put(call.credential.endsAtMs)
        packer.put(call.credential.login)
        packer.put(call.network)
        packer.put(optional: call.location.map { Array($0.utf8) })
        packer.put(stamps: token.map { [$0] } ?? [])
        packer.put(call.head)
        packer.put(step?.rawValue ?? 0)
        packer.put(bytes)
        let memory = HeldBytes(countedIn: clientMemory, for: call.payer)
        guard memory.grow(by: packer.bytes.count) else { return nil }
        let isWrite = step.map { $0 != .read && $0 != .look } ?? call.shape.contains(.withToken)
        let passed = PassedLogRequest(
            KeyName(table: name.table, key: name.key), packer.bytes, memory, isWrite: isWrite,
            at: turn.nowMs)
        open(passed)
        return passed
    }

    private mutating func open(_ passed: PassedLogRequest) {
        let group = passed.name.group
        guard let replica = replica(of: passed.name, group: group, attempts: passed.retry.attempts)
        else { return after(ms: 0) { $0.end(passed, .later(ErrorText(Self.noReplica))) } }
        var packer = Packer()
        packer.put(passed.name)
        packer.put(stamps: lastWrites(in: group))
        packer.put(passed.request)
        passed.flow = openFlow(to: replica, shard: group, kind: .http, first: packer.bytes) {
            shard, _, event in
            switch event {
            case .message(let bytes, tag: Self.endTag):
                var from = Unpacker(bytes)
                shard.noteWrite(from.takeStamp(), in: group)
                shard.end(passed, nil)
            case .message(let bytes, _):
                passed.hasBytes = true
                passed.take?(&shard, .bytes(bytes))
            case .ended(let end): shard.retry(passed, isRefused: end == .refused)
            case .room: break
            }
        }
    }

    private mutating func retry(_ passed: PassedLogRequest, isRefused: Bool) {
        let verdict = passed.retry.failed(
            isWrite: passed.isWrite, mayHaveRun: !isRefused, at: turn.nowMs)
        guard verdict == .again, !passed.hasBytes else {
            let message = verdict == .unconfirmed ? Self.replicaIsSilent : Self.noReplica
            return end(passed, .later(ErrorText(message)))
        }
        after(ms: passed.retry.pauseMs) { if passed.take != nil { $0.open(passed) } }
    }

    private mutating func end(_ passed: PassedLogRequest, _ failure: DurableReply?) {
        if let flow = passed.flow { close(flow) }
        let take = passed.take
        passed.take = nil
        withExtendedLifetime(passed) { take?(&self, .end(failure)) }
    }

    /// The client has read some of the reply.
    mutating func continuePassedLog(_ connection: Connection) {
        guard connection.blockCount < ShardSettings.frameBlocksMax,
            let flow = peers.passing.logRequests[connection.number]?.flow, flow.isPaused
        else { return }
        resume(flow)
    }

    /// Ends a long poll or a stream of events, for a client that has left or a node that stops.
    mutating func endPassedLiveRead(_ connection: Connection) {
        guard let passed = peers.passing.logRequests[connection.number], passed.isLive else {
            return
        }
        let why = unfitness?.message ?? "The node is shutting down"
        end(passed, .later(ErrorText(why)))
    }

    mutating func dropPassedLog(_ connection: Connection) {
        guard let passed = peers.passing.logRequests.removeValue(forKey: connection.number) else {
            return
        }
        passed.take = nil
        end(passed, nil)
    }

    // MARK: The replica

    mutating func acceptLogRequest(_ flow: Flow, _ first: [UInt8]) {
        var outer = Unpacker(first)
        let target = outer.takeKeyName()
        let writes = outer.takeStamps()
        var from = Unpacker(outer.takeBytes())
        guard serves(target), let name = LogName(stored: from.takeBytes()[...]),
            let caller = takeCaller(&from, for: flow), let connection = admitGuest(on: flow)
        else { return refuse(flow) }
        let credential = Credential(
            caller: caller, endsAtMs: from.take(Int64.self), login: from.take(UInt64.self))
        let network = from.take(UInt64.self)
        let location = from.takeOptional()
        let token = from.takeStamps().first
        let head = from.takeBytes()
        let step = ForkStep(rawValue: from.take(UInt8.self))
        let bytes = from.takeBytes()
        connection.session = .http
        let begin = { (shard: inout Shard, hasWrites: Bool) in
            guard flow.isOpen else { return }
            let isServed =
                hasWrites && connection.state == .open && shard.serves(target)
                && shard.hasReplyRoom(connection) && shard.replySlots.admits(.request)
                && shard.withRequest(head, body: step == nil ? bytes : []) { shard, request in
                    let shape = shard.shape(connection, request)
                    connection.flags.insert(.closeAfterReply)
                    do throws(DurableReply) {
                        let call = try shard.admit(
                            connection, request, shape, name, credential, makesTable: step == nil)
                        call.network = network
                        call.location = location.map { String(decoding: $0, as: UTF8.self) }
                        guard let step else { return shard.carryOut(call, request) }
                        let other = LogName(table: target.table, key: target.key)
                        shard.answer(step, bytes, at: other, call, on: flow)
                    } catch {
                        if step == nil { shard.send(error, on: connection, shape) }
                    }
                }
            guard !isServed else { return shard.settle(connection) }
            shard.refuse(flow)
            shard.close(connection)
        }
        afterWrites(writes) { shard, hasAll in
            hasAll ? shard.afterWrite(token: token, begin) : begin(&shard, false)
        }
    }

    /// False: the head is malformed.
    private mutating func withRequest(
        _ head: [UInt8], body: [UInt8], _ use: (inout Shard, borrowing Request) -> Void
    ) -> Bool {
        guard
            case .head = HTTPRequestParser.parse(
                head.bytes, limits: settings.limits, into: &http.head)
        else { return false }
        let request = unsafe http.request(head.bytes, body: body.bytes)
        withExtendedLifetime((head, body)) { use(&self, request) }
        return true
    }

    private mutating func answer(
        _ step: ForkStep, _ argument: [UInt8], at name: LogName, _ call: DurableCall, on flow: Flow
    ) {
        run(step, argument, at: name, call) { shard, result in
            var packer = Packer()
            switch result {
            case .success(let bytes):
                packer.put(HTTPStatus.ok.rawValue)
                packer.put(bytes)
            case .failure(let reply):
                packer.put(reply.status.rawValue)
                packer.put(reply.error?.body ?? [])
            }
            shard.send(packer.bytes, on: flow)
            shard.endReply(on: flow)
            shard.resume(call) { $0.close($1) }
        }
    }

    /// Tells the first node that the guest's reply is whole.
    mutating func endReply(on flow: Flow) {
        var packer = Packer()
        packer.put(newestWriteStamp())
        send(packer.bytes, tag: Self.endTag, on: flow)
    }
}
