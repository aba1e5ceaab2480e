import Cluster
import Engine
import Keyspace
import Machine

/// This node's engine, the link to it, and the requests that it has not answered yet.
final class EngineConnection: Hosted {
    enum Request {
        case batch(expected: UInt64)
        case end
        case chain(Origin)
        case members
        case membership(Membership, JoinRequest?, expected: UInt64)
        case provision(members: Int)
        case replicaCheck
        case trim
        case strong(Proposal.ID, sentMs: Int64)
        /// Where the strong log ends. `known` is the highest sequence that this node knew of.
        case probe(known: UInt64)
        case proposals
    }

    let host: ClusterHost
    private let local: LocalReplica
    let survey = EngineSurvey()
    let elections: Elections
    /// nil with shared engines.
    private(set) var supervisor: EngineThread?
    private var link: EngineLink?
    private(set) var isConnected = false
    /// By the tickets of their replies.
    private(set) var requests: [UInt64: Request] = [:]
    /// The subject on which the pieces of a copy arrive.
    private(set) var inbox = ""

    init(_ host: ClusterHost, local: LocalReplica) {
        self.host = host
        self.local = local
        elections = Elections(log: host.log)
    }

    var isStarted: Bool { link != nil }
    var lastError: String? { link?.lastError }
    var queueDelayMs: Int64 { link?.queueDelay.delayMs(at: nowMs) ?? 0 }

    // MARK: Starting and stopping

    func start() {
        do throws(EngineFailure) {
            let link = try makeLink(local.file)
            let me = local.me
            for subject in [
                "l.*", "m.\(me)", "c.*", "n.\(me)", "h.\(me)", "f.\(me)", "r.*", "a.\(me)",
            ] {
                link.subscribe(subject)
            }
            inbox = link.newInbox()
            self.link = link
        } catch {
            log.error("NATS", ("error", error.what), ("hint", error.hint))
        }
    }

    private func makeLink(_ file: ClusterFile) throws(EngineFailure) -> EngineLink {
        guard let me = file.membership[file.origin] else {
            throw EngineFailure("this node was removed from its cluster")
        }
        switch settings.engine {
        case .shared(let addresses):
            elections.logSlowFailover(
                reason: "--engine names NATS servers that the node does not run")
            return EngineLink(addresses, clusterID: file.clusterID, isShared: true)
        case .own(let path):
            let binary = try EngineBinary.find(path, directory: settings.directory)
            let supervisor = try EngineThread.start(
                EngineSupervisor.Settings(
                    binary: binary, directory: settings.directory, nodeName: me.engineName,
                    clusterID: file.clusterID, keys: host.keys, listen: settings.engineListen,
                    advertise: settings.engineAddress, routes: routes),
                log: log, areOthersHealthy: { [survey] in survey.areAllHealthy })
            self.supervisor = supervisor
            elections.restart(on: ElectionLink(clusterID: file.clusterID, keys: host.keys))
            return EngineLink([supervisor.status.address], clusterID: file.clusterID)
        }
    }

    /// The other members' engines.
    private var routes: [String] {
        local.membership.members.filter { $0.origin != local.me }.map(\.engineAddress)
    }

    func updateRoutes() { supervisor?.setRoutes(routes, advertise: settings.engineAddress) }

    func connect(to address: EngineLink.Address) {
        link?.setAddresses([address])
        elections.connect(to: address)
    }

    func didConnect() { isConnected = true }

    func didDisconnect(because reason: String) {
        if isConnected { log.warn("NATS disconnected", ("why", reason)) }
        isConnected = false
    }

    func stop() {
        link = nil
        isConnected = false
        supervisor?.stop()
        supervisor = nil
        elections.restart(on: nil)
    }

    /// Kills the engine and deletes its data. `start` begins an empty one.
    func destroy() {
        link = nil
        isConnected = false
        supervisor?.stop(isGraceful: false)
        EngineSupervisor.wipeData(directory: settings.directory)
    }

    // MARK: Messages

    func waitForEvents(timeoutMs: Int, alsoReadable descriptor: Int32) -> [EngineEvent] {
        link?.waitForEvents(timeoutMs: timeoutMs, alsoReadable: descriptor) ?? []
    }

    func publish(_ subject: String, _ payload: [UInt8], replyTo: String? = nil) {
        link?.publish(subject, payload, replyTo: replyTo)
    }

    /// Publishes data of this node, which must not overtake its guards.
    func publish(_ subject: String, guarded data: [UInt8]) { link?.publish(subject, guarded(data)) }

    private func guarded(_ bytes: [UInt8]) -> [UInt8] {
        GuardedMessage(bytes, guardStamp: local.journal.guardStamp).packed
    }

    /// Whether a record fits in an engine message. One that does not would block all later records.
    func fitsInMessage(_ entry: Entry) -> Bool {
        if entry.fitsInMessage { return true }
        log.error(
            "record too long for the cluster", ("bytes", entry.value.count),
            ("hint", "it stays on this node alone: split it into records of at most 14 MiB"))
        return false
    }

    // MARK: Requests

    private func makeTicket(for request: Request) -> UInt64 {
        let ticket = host.makeNumber()
        requests[ticket] = request
        return ticket
    }

    func takeRequest(_ ticket: UInt64) -> Request? { requests.removeValue(forKey: ticket) }
    func forgetRequests() { requests = [:] }

    func append(_ batch: Batch, expecting expected: UInt64) {
        link?.append(
            "e.\(batch.origin)", guarded(batch.packed), expecting: expected,
            ticket: makeTicket(for: batch.isEnd ? .end : .batch(expected: expected)))
    }

    /// Returns the ticket.
    func append(_ proposal: Proposal, expecting expected: UInt64) -> UInt64 {
        let ticket = makeTicket(for: .strong(proposal.id, sentMs: nowMs))
        link?.append(StrongLog.subject, proposal.packed, expecting: expected, ticket: ticket)
        return ticket
    }

    func append(_ membership: Membership, for request: JoinRequest? = nil) {
        let expected = local.file.membersSequence
        link?.append(
            "s.members", membership.packed, expecting: expected,
            ticket: makeTicket(for: .membership(membership, request, expected: expected)))
    }

    func readMembership() {
        link?.requestMessages(
            "s.members", after: local.file.membersSequence, ticket: makeTicket(for: .members))
    }

    /// At most one read per chain is in flight. Each reply starts the next read, so a second
    /// request would fetch the rest of the chain twice.
    func readChain(of origin: Origin, after sequence: UInt64) {
        for case .chain(origin) in requests.values { return }
        link?.requestMessages(
            "e.\(origin)", after: sequence, ticket: makeTicket(for: .chain(origin)))
    }

    /// Keeps only one read in flight. Under load, every live message would start another.
    func readProposals(after end: UInt64) {
        for case .proposals in requests.values { return }
        link?.requestMessages(StrongLog.subject, after: end, ticket: makeTicket(for: .proposals))
    }

    func probeStrongLog(known: UInt64) {
        link?.requestLastSequence(
            of: StrongLog.subject, ticket: makeTicket(for: .probe(known: known)))
    }

    func provisionStreams(for count: Int) {
        link?.provision(streamsFor: count, ticket: makeTicket(for: .provision(members: count)))
    }

    func checkReplicas(on engineName: String, of count: Int) {
        for case .replicaCheck in requests.values { return }
        link?.requestReplicaCheck(on: engineName, of: count, ticket: makeTicket(for: .replicaCheck))
    }

    func trimChains() { link?.trimChains(ticket: makeTicket(for: .trim)) }

    func trimStrongLog(before sequence: UInt64) {
        link?.trim(StrongLog.subject, before: sequence, ticket: makeTicket(for: .trim))
    }
}
