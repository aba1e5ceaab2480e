public import Cluster
import Wire

/// Executes an `EarlyElection` over a connection to the engine's system account. No call blocks.
///
/// This is the only place that uses a private message of NATS: the vote request of its Raft.
public final class ElectionLink {
    private static let peerIDBytes = 8

    private let link: EngineLink
    private let password: String
    private let stream: String
    private let streamsInbox: String
    private let reportsInbox: String
    /// The votes come here, so no engine counts them.
    private let votesInbox: String
    /// The Raft group of the strong log. Its name may change with the number of replicas.
    private var group: String?

    public init(clusterID: String, keys: ClusterKeys) {
        link = EngineLink([], clusterID: clusterID)
        password = keys.systemPassword
        stream = StreamName.qualified("S", prefix: clusterID + ".")
        streamsInbox = link.newInbox()
        reportsInbox = link.newInbox()
        votesInbox = link.newInbox()
    }

    /// The id by which reports name an engine.
    public static func id(ofEngine name: String) -> String { EngineAdminClient.peerID(of: name) }

    /// Where the node's own engine listens.
    public func setAddress(_ engine: EngineLink.Address) {
        var address = engine
        address.user = EngineConfiguration.systemUser
        address.password = password
        link.setAddresses([address])
    }

    /// Asks all engines for the name of the group. Unlike `STREAM.INFO`, this needs no leader.
    private func requestGroupName() {
        let body = JSONText(["account": EngineConfiguration.account, "streams": true, "raft": true])
        link.request("$SYS.REQ.SERVER.PING.JSZ", body.bytes, replyTo: streamsInbox)
    }

    public func requestReports() {
        if group == nil { requestGroupName() }
        let body = JSONText(["account": EngineConfiguration.account])
        link.request("$SYS.REQ.SERVER.PING.RAFTZ", body.bytes, replyTo: reportsInbox)
    }

    /// The message has the term, the candidate's last term and last index, and its id.
    public func requestVotes(term: UInt64, candidate: String) {
        guard let group, candidate.utf8.count == Self.peerIDBytes else { return }
        let littleEndianTerm = (0..<8).map { UInt8(truncatingIfNeeded: term >> (8 * $0)) }
        let emptyLog = [UInt8](repeating: 0, count: 16)
        link.request(
            "$NRG.V.\(group)", littleEndianTerm + emptyLog + candidate.utf8, replyTo: votesInbox)
    }

    /// The reports since the last call. Call it also while none is expected, several times a second,
    /// because it keeps the connection.
    public func takeReports() -> [EarlyElection.Report] {
        var replies: [JSONText] = []
        for case .message(let subject, let payload, _) in link.takeEvents() {
            guard let reply = JSONText(object: payload) else { continue }
            if subject == streamsInbox {
                group = Self.parseGroupName(of: stream, in: reply) ?? group
            }
            if subject == reportsInbox { replies.append(reply) }
        }
        guard let group else { return [] }
        let reports = replies.compactMap { Self.parseReport(on: group, in: $0) }
        if reports.isEmpty, !replies.isEmpty { self.group = nil }
        return reports
    }

    private static func parseGroupName(of stream: String, in reply: JSONText) -> String? {
        let accounts = reply.object("data")?.objects("account_details") ?? []
        let streams = accounts.flatMap { $0.objects("stream_detail") }
        return streams.first { $0.string("name") == stream }?.string("stream_raft_group")
    }

    private static func parseReport(on group: String, in reply: JSONText) -> EarlyElection.Report? {
        let roles: [String: EarlyElection.Report.Role] = [
            "FOLLOWER": .follower, "CANDIDATE": .candidate, "LEADER": .leader,
        ]
        guard let state = reply.object("data")?.object(EngineConfiguration.account)?.object(group),
            let engine = state.string("id"),
            let role = state.string("state").flatMap({ roles[$0] }),
            let term = state.integer("term"), let lastIndex = state.integer("pindex"),
            let quorum = state.integer("quorum_needed")
        else { return nil }
        var report = EarlyElection.Report(engine: engine)
        report.version = reply.object("server")?.string("ver") ?? ""
        report.role = role
        report.term = term
        report.lastIndex = lastIndex
        report.leader = state.string("leader")
        report.votedFor = state.string("voted_for")
        report.quorum = Int(clamping: quorum)
        report.peers = state.object("peers")?.names ?? []
        return report
    }
}

extension JSONText {
    fileprivate func object(_ name: String) -> JSONText? {
        self[name].flatMap { JSONText(object: $0.bytes) }
    }

    fileprivate func objects(_ name: String) -> [JSONText] {
        self[name]?.elements?.compactMap { JSONText(object: $0.bytes) } ?? []
    }

    fileprivate func string(_ name: String) -> String? {
        string(forField: name).map { String(decoding: $0, as: UTF8.self) }
    }

    fileprivate func integer(_ name: String) -> UInt64? {
        self[name].flatMap { UInt64(String(decoding: $0.bytes, as: UTF8.self)) }
    }
}
