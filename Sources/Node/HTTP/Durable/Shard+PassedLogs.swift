import Accounts
import Buffers
import Cluster
import HTTPAPI
import Keyspace
import Storage
import Wire

/// A request, or one step of a request, that a holder of its log carries out.
final class LogRelay {
    /// Takes the reply's parts. The flow's end comes as a failure, or as nil if the reply is whole.
    enum Part {
        case bytes([UInt8])
        case end(DurableReply?)
    }

    fileprivate let name: KeyName
    fileprivate let request: [UInt8]
    fileprivate let memory: HeldBytes
    fileprivate var queue = PassQueue<Void>()
    fileprivate var flow: Flow?
    fileprivate var hasBytes = false
    fileprivate var isLive = false
    /// nil once the reply has ended or the client has left.
    fileprivate var take: ((inout Shard, Part) -> Void)?

    fileprivate init(_ name: KeyName, _ request: [UInt8], _ memory: HeldBytes) {
        (self.name, self.request, self.memory) = (name, request, memory)
    }
}

/// The Durable Streams protocol for a log that this node does not hold.
///
/// This node identifies the client and checks the request. A holder then serves the request on a
/// guest, and the reply's bytes are sent on as they come. So long polls and events work unchanged.
extension Shard {
    /// The tag of the message that follows a whole reply. It has the holder's newest stamp.
    private static var endTag: UInt8 { 1 }

    /// Whether another node must carry out what concerns this log.
    func isForeign(_ name: LogName) -> Bool {
        store.share != nil && !serves(KeyName(table: name.table, key: name.key))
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

    /// Whether the request whose head was just parsed is for `/{t}/log/{k}`.
    func isAboutLog(_ raw: UnsafeRawBufferPointer) -> Bool {
        let range = unsafe http.head.pointee.path
        let path = unsafe UnsafeRawBufferPointer(rebasing: raw[Int(range.start)..<Int(range.end)])
        return unsafe TablePath.parse(
            path, scratch: http.scratch, scratchBytes: HTTPState.scratchBytes
        ).kind == .log
    }

    // MARK: The first node

    /// Takes over the connection, which must have no pending reply, until the reply has ended.
    mutating func relay(_ call: DurableCall, _ line: Line, body: UnsafeRawBufferPointer) {
        let (shape, live) = (call.shape, call.request.live)
        guard live == .no || (!takesNoStreams && mayListen(line, from: call.network)),
            let relay = unsafe relay(
                call, at: call.name, step: nil, Array(body), token: clientToken(of: line))
        else { return finish(call, .later(.tooBusy)) }
        relay.isLive = live != .no
        relay.take = { [unowned relay] shard, part in
            switch part {
            case .bytes(let bytes):
                guard unsafe bytes.withUnsafeBytes({ unsafe shard.append(line, $0) }) else {
                    return shard.close(line)
                }
                if line.blockCount >= ShardSettings.frameBlocksMax { relay.flow?.isPaused = true }
            case .end(let failure):
                shard.peers.passing.relays[line.number] = nil
                (line.phase, line.stream) = (.head, .none)
                if let failure, !relay.hasBytes, shard.hasReplyRoom(line) {
                    shard.send(failure, on: line, shape)
                } else if failure != nil || live == .events {
                    line.flags.insert(.closeAfterReply)
                }
                shard.makeRunnable(line)
            }
        }
        peers.passing.relays[line.number] = relay
        (line.phase, line.stream) = (.streaming, .relay)
    }

    /// Runs a step of a fork or a deletion at a holder of another log.
    mutating func pass(
        _ step: ForkStep, _ argument: [UInt8], at name: LogName, _ call: DurableCall,
        then: @escaping (inout Shard, Result<[UInt8], DurableReply>) -> Void
    ) {
        call.stepCount += 1
        wait(call)
        guard let relay = relay(call, at: name, step: step, argument, token: nil) else {
            return then(&self, .failure(.later(.tooBusy)))
        }
        var result = Unpacker([])
        relay.take = { shard, part in
            switch part {
            case .bytes(let bytes): result = Unpacker(bytes)
            case .end(let failure?): then(&shard, .failure(failure))
            case .end(nil):
                let status = HTTPStatus(rawValue: result.take(UInt16.self)) ?? .serviceUnavailable
                let bytes = result.takeBytes()
                then(
                    &shard,
                    status == .ok ? .success(bytes) : .failure(.init(status, errorBody: bytes)))
            }
        }
    }

    /// nil: there is no memory for the request.
    private mutating func relay(
        _ call: DurableCall, at name: LogName, step: ForkStep?, _ bytes: [UInt8], token: Stamp?
    ) -> LogRelay? {
        var packer = Packer()
        packer.put(call.name.stored)
        pack(call.credential.asker, into: &packer)
        packer.put(call.credential.endsAtMs)
        packer.put(call.credential.login)
        packer.put(call.network)
        packer.put(optional: call.location.map { Array($0.utf8) })
        packer.put(stamps: token.map { [$0] } ?? [])
        packer.put(call.head)
        packer.put(step?.rawValue ?? 0)
        packer.put(bytes)
        let memory = HeldBytes(countedIn: clientMemory)
        guard memory.grow(by: packer.bytes.count) else { return nil }
        let relay = LogRelay(KeyName(table: name.table, key: name.key), packer.bytes, memory)
        let isWrite = step.map { $0 != .read && $0 != .look } ?? call.shape.contains(.withToken)
        relay.queue.add((), isWrite: isWrite, at: turn.nowMs)
        open(relay)
        return relay
    }

    private mutating func open(_ relay: LogRelay) {
        let group = relay.name.group
        guard let holder = holder(of: relay.name, group: group, attempts: relay.queue.attempts)
        else { return after(ms: 0) { $0.end(relay, .later(ErrorText(Self.noHolder))) } }
        var packer = Packer()
        packer.put(relay.name)
        packer.put(stamps: lastWrites(in: group))
        packer.put(relay.request)
        _ = relay.queue.send()
        relay.flow = openFlow(to: holder, shard: group, kind: .http, first: packer.bytes) {
            shard, _, event in
            switch event {
            case .message(let bytes, tag: Self.endTag):
                var from = Unpacker(bytes)
                shard.noteWrite(from.takeStamp(), in: group)
                shard.end(relay, nil)
            case .message(let bytes, _):
                relay.hasBytes = true
                relay.take?(&shard, .bytes(bytes))
            case .ended(let end): shard.retry(relay, isRefused: end == .refused)
            case .room: break
            }
        }
    }

    private mutating func retry(_ relay: LogRelay, isRefused: Bool) {
        let failure = relay.queue.ended(isRefused: isRefused, at: turn.nowMs).first?.1
        guard failure == nil, !relay.hasBytes else {
            let sentence = failure == .unconfirmed ? Self.holderIsSilent : Self.noHolder
            return end(relay, .later(ErrorText(sentence)))
        }
        after(ms: relay.queue.pauseMs) { if relay.take != nil { $0.open(relay) } }
    }

    private mutating func end(_ relay: LogRelay, _ failure: DurableReply?) {
        if let flow = relay.flow { close(flow) }
        let take = relay.take
        relay.take = nil
        withExtendedLifetime(relay) { take?(&self, .end(failure)) }
    }

    /// The client has read some of the reply.
    mutating func continueRelay(_ line: Line) {
        guard line.blockCount < ShardSettings.frameBlocksMax,
            let flow = peers.passing.relays[line.number]?.flow, flow.isPaused
        else { return }
        resume(flow)
    }

    /// Ends a long poll or a stream of events, for a client that has left or a node that stops.
    mutating func endLiveRelay(_ line: Line) {
        guard let relay = peers.passing.relays[line.number], relay.isLive else { return }
        end(relay, .later("The node is shutting down"))
    }

    mutating func dropRelay(_ line: Line) {
        guard let relay = peers.passing.relays.removeValue(forKey: line.number) else { return }
        relay.take = nil
        end(relay, nil)
    }

    // MARK: The holder

    mutating func acceptLogRequest(_ flow: Flow, _ first: [UInt8]) {
        var outer = Unpacker(first)
        let (target, writes) = (outer.takeKeyName(), outer.takeStamps())
        var from = Unpacker(outer.takeBytes())
        guard serves(target), let name = LogName(stored: from.takeBytes()[...]),
            let asker = takeAsker(&from, for: flow), let line = admitGuest(on: flow)
        else { return refuse(flow) }
        let credential = Credential(
            asker: asker, endsAtMs: from.take(Int64.self), login: from.take(UInt64.self))
        let (network, location) = (from.take(UInt64.self), from.takeOptional())
        let (token, head) = (from.takeStamps().first, from.takeBytes())
        let (step, bytes) = (ForkStep(rawValue: from.take(UInt8.self)), from.takeBytes())
        line.session = .http
        let begin = { (shard: inout Shard, hasWrites: Bool) in
            guard flow.isOpen else { return }
            let isServed =
                hasWrites && line.state == .open && shard.serves(target)
                && shard.hasReplyRoom(line) && shard.mail.pending.hasFreeForRequest
                && shard.withRequest(head, body: step == nil ? bytes : []) { shard, request in
                    let shape = shard.shape(line, request)
                    line.flags.insert(.closeAfterReply)
                    do throws(DurableReply) {
                        let call = try shard.admit(
                            line, request, shape, name, credential, makesTable: step == nil)
                        call.network = network
                        call.location = location.map { String(decoding: $0, as: UTF8.self) }
                        guard let step else { return shard.carryOut(call, request) }
                        let other = LogName(table: target.table, key: target.key)
                        shard.answer(step, bytes, at: other, call, on: flow)
                    } catch {
                        if step == nil { shard.send(error, on: line, shape) }
                    }
                }
            guard !isServed else { return shard.settle(line) }
            shard.refuse(flow)
            shard.close(line)
        }
        afterWrites(writes) { shard, hasAll in
            hasAll ? shard.afterWrite(token: token, begin) : begin(&shard, false)
        }
    }

    /// False: the head is malformed.
    private mutating func withRequest(
        _ head: [UInt8], body: [UInt8], _ use: (inout Shard, borrowing Request) -> Void
    ) -> Bool {
        let (parsed, limits) = unsafe (http.head, settings.limits)
        return unsafe head.withUnsafeBytes { head in
            guard
                case .head = unsafe HTTPRequestParser.parse(
                    head.bytes, limits: limits, into: &parsed.pointee)
            else { return false }
            unsafe body.withUnsafeBytes {
                unsafe use(&self, Request(head: parsed, bytes: head, body: $0))
            }
            return true
        }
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
                packer.put(reply.errorBody)
            }
            shard.send(packer.bytes, on: flow)
            shard.endReply(on: flow)
            shard.resume(call) { $0.close($1) }
        }
    }

    /// Tells the first node that the guest's reply is whole.
    mutating func endReply(on flow: Flow) {
        var packer = Packer()
        packer.put(writeToken())
        send(packer.bytes, tag: Self.endTag, on: flow)
    }
}
