import Cluster
import Engine
import Glibc
import Machine
import Options

/// Asks the nodes in `JOIN` until `JoinList` has a step other than waiting. There is no time limit,
/// because an operator may set up the next machine an hour later.
struct JoinSurvey {
    let addresses: [Address]
    /// A node behind NAT may not reach itself at this address.
    let advertise: Address?
    let own: Introduction
    let keys: ClusterKeys
    let log: Logger

    private static let timeoutMs = 3000
    private static let pauseMs: UInt64 = 200

    func run() throws(SystemError) -> (step: JoinList.Step, ownAddress: Address?) {
        var logged: JoinList.Step?
        while true {
            let list = JoinList(addresses.map { ("\($0)", probe($0)) })
            let step = list.nextStep(hasData: own.hasData)
            guard case .wait(let awaited, let reason) = step else {
                return (step, list.ownAddress.flatMap { Address($0) })
            }
            if step != logged {
                log.info(
                    "waiting for nodes", ("addr", awaited.joined(separator: ",")), ("why", reason))
                // The operator may start the next node only when this one has started.
                Systemd.notifyReady(status: "Waiting for the other nodes: \(reason)", log: log)
            }
            logged = step
            if Signals().wait(timeoutMs: Self.pauseMs) != nil {
                throw SystemError("join", EINTR, hint: "stopped while it waited: \(reason)")
            }
        }
    }

    private func probe(_ address: Address) -> JoinList.Verdict {
        if address == advertise { return .me }
        guard (try? SocketAddress.resolve(host: address.host, port: address.port)) != nil else {
            return .unknown(reason: "the name \(address.host) does not resolve")
        }
        let port = MemberPort(member: address, keys: keys, timeoutMs: Self.timeoutMs)
        switch port.requestWithFailureReason(
            Introduction.requestName, body: [], replyPurpose: Introduction.requestName)
        {
        case .failed(.wait(let reason)), .failed(.refused(let reason)):
            return .unknown(reason: reason)
        case .failed: break
        case .success(let bytes, _):
            guard let other = Introduction.unpack(bytes) else { break }
            if other.name == own.name { return .me }
            if other.isMember { return .member }
            return other.hasData ? .single : .empty(first: other.first)
        }
        return .unknown(reason: "\(address) runs an incompatible version")
    }
}
