import Accounts
import Buffers
import Cluster
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Wire

/// A request, or one step of a request, that a replica of its log executes.
///
/// This node identifies the client and checks the request. A replica then serves the request on a
/// proxied session, and the reply's bytes are sent on as they come. So long polls and events work
/// unchanged.
final class ForwardedLogRequest: LiveResponse {
    /// A part of the reply. The flow's end comes as a failure, or as nil if the reply is whole.
    enum Part {
        case bytes([UInt8])
        case end(DurableReply?)
    }

    private let name: KeyName
    /// The log that the client has named. A step may concern another.
    private let calledName: LogName
    /// Each attempt packs it anew, because a replica refuses it if its user has lost a credential since.
    private let caller: Caller
    /// What follows the caller in the flow's message.
    private let request: [UInt8]
    private let memory: HeldBytes
    private let isWrite: Bool
    private var retry: Retry
    private var flow: Flow?
    private var hasBytes = false
    private let isLive: Bool
    /// nil once the reply has ended or the client has left.
    private var receiver: ((inout Shard, Part) -> Void)?

    private init(
        _ name: KeyName, calledName: LogName, caller: Caller, request: [UInt8], memory: HeldBytes,
        isWrite: Bool, isLive: Bool, at nowMs: UInt64
    ) {
        self.name = name
        self.calledName = calledName
        self.caller = caller
        self.request = request
        self.memory = memory
        self.isWrite = isWrite
        self.isLive = isLive
        retry = Retry(at: nowMs)
    }

    // MARK: The first node

    /// Takes over the connection, which must have no pending reply, until the reply has ended.
    static func forward(
        _ call: DurableCall, from connection: Connection, body: RawSpan, on shard: inout Shard
    ) {
        let format = call.format
        let live = call.request.live
        guard
            live == .no
                || (!shard.refusesNewStreams
                    && shard.admitSubscriber(connection, as: call.tenant)),
            let forwarded = startForwarding(
                call, at: call.name, step: nil, bytes: Array(body),
                token: shard.consistencyToken(of: connection), on: &shard)
        else { return call.finish(with: .retryLater(.tooBusy), on: &shard) }
        forwarded.receiver = { [unowned forwarded] shard, part in
            switch part {
            case .bytes(let bytes):
                guard shard.appendOutput(connection, bytes.bytes) else {
                    return shard.close(connection)
                }
                if !connection.wantsOutput {
                    forwarded.flow?.isPaused = true
                }
            case .end(let failure):
                shard.endResponse(on: connection)
                if let failure, !forwarded.hasBytes {
                    LogRoute.sendReply(failure, to: connection, format: format, on: &shard)
                } else if failure != nil || live == .events {
                    connection.closeAfterReply()
                }
                shard.makeRunnable(connection)
            }
        }
        shard.beginResponse(forwarded, on: connection)
    }

    /// Runs a step of a fork or a deletion at a replica of another log.
    static func forwardStep(
        _ step: ForkStep, argument: [UInt8], at name: LogName, call: DurableCall,
        on shard: inout Shard, then: @escaping (inout Shard, Result<[UInt8], DurableReply>) -> Void
    ) {
        call.stepCount += 1
        call.reserveReplySlot(on: &shard)
        guard
            let forwarded = startForwarding(
                call, at: name, step: step, bytes: argument, token: nil, on: &shard)
        else {
            return then(&shard, .failure(.retryLater(.tooBusy)))
        }
        var result = Unpacker([])
        forwarded.receiver = { shard, part in
            switch part {
            case .bytes(let bytes): result = Unpacker(bytes)
            case .end(let failure?): then(&shard, .failure(failure))
            case .end(nil):
                let status = HTTPStatus(rawValue: result.read(UInt16.self)) ?? .serviceUnavailable
                let bytes = result.readBytes()
                if status == .ok { return then(&shard, .success(bytes)) }
                then(&shard, .failure(DurableReply(status, error: ErrorText(foreignBody: bytes))))
            }
        }
    }

    /// nil: there is no memory for the request.
    private static func startForwarding(
        _ call: DurableCall, at name: LogName, step: ForkStep?, bytes: [UInt8], token: Stamp?,
        on shard: inout Shard
    ) -> ForwardedLogRequest? {
        let caller = call.credential.caller(atMs: shard.turn.wallMs)
        var packer = Packer()
        packer.put(call.credential.endsAtMs)
        packer.put(caller.login.id)
        packer.put(call.network)
        packer.put(optional: call.location.map { Array($0.utf8) })
        packer.put(stamps: token.map { [$0] } ?? [])
        packer.put(call.head)
        packer.put(step?.rawValue ?? 0)
        packer.put(bytes)
        let memory = HeldBytes(countedIn: shard.clientMemory, for: call.tenant)
        guard memory.tryGrow(by: packer.bytes.count) else { return nil }
        let isWrite = step.map { $0 != .read && $0 != .inspect } ?? call.format.contains(.withToken)
        let forwarded = ForwardedLogRequest(
            KeyName(name), calledName: call.name, caller: caller, request: packer.bytes,
            memory: memory, isWrite: isWrite,
            isLive: step == nil && call.request.live != .no, at: shard.turn.nowMs)
        forwarded.openFlow(on: &shard)
        return forwarded
    }

    private func openFlow(on shard: inout Shard) {
        let group = name.group
        guard let replica = shard.chooseReplica(of: name, group: group, attempts: retry.attempts)
        else {
            return shard.after(ms: 0) {
                self.finish(failure: .retryLater(ErrorText(Shard.noReplica)), on: &$0)
            }
        }
        var start = Packer()
        start.put(calledName.stored)
        shard.packAuthor(caller, into: &start)
        var packer = Packer()
        packer.put(name)
        packer.put(stamps: shard.lastWriteStamps(inGroup: group))
        packer.put(start.bytes + request)
        flow = shard.openFlow(to: replica, shard: group, kind: .http, first: packer.bytes) {
            shard, _, event in
            switch event {
            case .message(let bytes, tag: Shard.endOfReplyTag):
                var unpacker = Unpacker(bytes)
                shard.recordLastWrite(unpacker.readStamp(), inGroup: group)
                self.finish(failure: nil, on: &shard)
            case .message(let bytes, _):
                self.hasBytes = true
                self.receiver?(&shard, .bytes(bytes))
            case .ended(let end): self.retry(isRefused: end == .refused, on: &shard)
            case .writable: break
            }
        }
        if !isLive { flow?.replyTimeoutS = Flow.promptReplyS }
    }

    private func retry(isRefused: Bool, on shard: inout Shard) {
        let verdict = retry.recordFailure(
            isWrite: isWrite, mayHaveRun: !isRefused, at: shard.turn.nowMs)
        guard verdict == .again, !hasBytes else {
            let message = verdict == .unconfirmed ? Shard.replicaIsSilent : Shard.noReplica
            return finish(failure: .retryLater(ErrorText(message)), on: &shard)
        }
        shard.after(ms: retry.pauseMs) { if self.receiver != nil { self.openFlow(on: &$0) } }
    }

    private func finish(failure: DurableReply?, on shard: inout Shard) {
        if let flow { shard.closeFlow(flow) }
        let receiver = self.receiver
        self.receiver = nil
        withExtendedLifetime(self) { receiver?(&shard, .end(failure)) }
    }

    /// The client has read some of the reply.
    func produceOutput(for connection: Connection, on shard: inout Shard) {
        guard connection.wantsOutput, let flow, flow.isPaused else { return }
        shard.resumeFlow(flow)
    }

    func interrupt(on shard: inout Shard) {
        guard isLive else { return }
        let reason = shard.notReadyReason?.message ?? "The node is shutting down"
        finish(failure: .retryLater(ErrorText(reason)), on: &shard)
    }

    func cancel(for connection: Connection, on shard: inout Shard) {
        shard.endResponse(on: connection)
        receiver = nil
        finish(failure: nil, on: &shard)
    }
}

extension KeyName {
    init(_ name: LogName) { self.init(table: name.table, key: name.key) }
}
