import Cluster
import Engine
import Glibc
import Machine
import Options

/// The joining node's side of the handshake, which runs before the node serves clients.
struct JoinClient {
    let member: Address
    /// Why this node cannot run with the cluster's rules; nil if it can.
    let objection: ([String]) -> String?
    let keys: ClusterKeys
    let directory: String
    let log: Logger
    let engine: EngineSource
    let engineListen: String
    /// How long to keep trying while the member is unreachable or its cluster has no leader.
    let timeoutMs: UInt64

    static let onlyMemberMs: UInt64 = 60_000
    /// Another member of the list may do better. All trials must fit in this time.
    static let listedMemberMs: UInt64 = 20_000
    private static let pauseMs: UInt64 = 300
    private static let trialMs: UInt64 = 5000
    private static let trialsMax = 3

    /// Joins the cluster and saves its details. `describe` returns this node's advertised details.
    /// Its address may be the local address of the connection to the member.
    func join(
        _ describe: (SocketAddress?) -> Membership.Member
    ) throws(SystemError) -> ClusterFile {
        let endMs = Clock.monotonicMs() + timeoutMs
        var lastProblem = ""
        var met: [String] = []
        var failedTrials = 0
        var advertise = ""
        while Clock.monotonicMs() < endMs {
            let reason: String
            let reply = requestJoin(met: met) { local in
                let me = describe(local)
                advertise = me.engineAddress
                return me
            }
            switch reply {
            case .meet(let clusterID, let members):
                let silent = try probeEngines(members, of: clusterID, advertise: advertise)
                met += members.map(\.engineAddress).filter { !silent.contains($0) }
                if silent.isEmpty { continue }
                reason =
                    "this node's NATS server at \(advertise) cannot reach "
                    + "\(silent.joined(separator: ", ")): open these ports between the machines"
                failedTrials += 1
                guard failedTrials < Self.trialsMax else {
                    throw SystemError("join \(member)", EHOSTUNREACH, hint: reason)
                }
            case .joined(let file):
                try file.write(in: directory)
                return file
            case .refused(let text): throw SystemError("join \(member)", EACCES, hint: text)
            case .wait(let text): reason = text
            }
            if reason != lastProblem {
                log.info("joining", ("node", "\(member)"), ("waits", reason))
                Systemd.notifyReady(status: "Waiting to join \(member): \(reason)", log: log)
            }
            lastProblem = reason
            if Signals().wait(timeoutMs: Self.pauseMs) != nil {
                throw SystemError(
                    "join \(member)", EINTR, hint: "stopped while it waited: \(lastProblem)")
            }
        }
        throw SystemError("join \(member)", ETIMEDOUT, hint: lastProblem)
    }

    /// Runs a trial engine, and returns the addresses of the members' engines that it did not
    /// reach.
    private func probeEngines(
        _ members: [Membership.Member], of clusterID: String, advertise: String
    ) throws(SystemError) -> [String] {
        guard case .own(let path) = engine else { return [] }
        let trial: EngineTrial
        do throws(EngineFailure) {
            trial = try EngineTrial(
                path: path, directory: directory, clusterID: clusterID, keys: keys,
                listen: engineListen, advertise: advertise, routes: members.map(\.engineAddress))
        } catch {
            throw SystemError("join \(member)", EADDRNOTAVAIL, hint: "\(error)")
        }
        var silent = members
        let endMs = Clock.monotonicMs() + Self.trialMs
        while !silent.isEmpty, Clock.monotonicMs() < endMs {
            trial.sendHeartbeat(as: 0)
            usleep(5000)
            let reachable = trial.pollHeartbeatSenders(timeoutMs: 5)
            silent.removeAll { reachable.contains($0.origin) }
        }
        return silent.map(\.engineAddress)
    }

    private func requestJoin(met: [String], describe: (SocketAddress?) -> Membership.Member)
        -> JoinReply
    {
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let port = MemberPort(member: member, keys: keys)
        let first = port.post(JoinMessages.helloBody(nonce: nonce, keys: keys))
        guard case .success(let helloReply, let local) = first else { return first.failure }
        guard let sealed = JoinMessages.parseSealedBytes(in: helloReply),
            let theirs = keys.open(
                sealed, for: JoinMessages.encryptionPurpose("hello", nonce: nonce))
        else { return .refused("CLUSTER_SECRET is different there") }
        guard
            let rules = port.request("rules", replyPurpose: "rules").flatMap(
                JoinMessages.unpackRules)
        else {
            return .wait("\(member) does not report its options")
        }
        if let lastProblem = objection(rules) { return .refused(lastProblem) }
        let memberNonce = Array(theirs.dropFirst())
        let request = JoinRequest(
            describe(local), rules: rules, met: met, nonce: memberNonce,
            nowMs: Int64(Clock.wallMs()))
        let second = port.post(
            JoinMessages.body(sealed: keys.seal(request.packed, for: "join request")))
        guard case .success(let body, _) = second else { return second.failure }
        guard let sealed = JoinMessages.parseSealedBytes(in: body),
            let text = keys.open(
                sealed, for: JoinMessages.encryptionPurpose("answer", nonce: memberNonce)),
            let joinReply = JoinReply(packed: text)
        else {
            return .refused("the other node runs an incompatible version: update one of the two")
        }
        guard case .joined(let file) = joinReply else { return joinReply }
        return .joined(file.with(rules: rules))
    }
}
