import Accounts
import HTTP2
public import HTTPAPI
package import Identity
public import Keyspace
import Machine
public import Monitoring
import Pools
import Safety
import Storage
public import Wire

/// Brings a refusal together with its request. The code that writes an error does not have the
/// request, and an accepted request must not pay for a description.
struct RefusalContext {
    static var noConnection: UInt32 { .max }

    /// The connection whose request is being served. Its refusal is `pending` until the handler returns.
    var servedConnection = noConnection
    var pending: (connection: UInt32, status: HTTPStatus, reason: String)?
    /// A request that is about to be refused, described by code that still knew it.
    var expected: (connection: UInt32, turn: UInt64, event: ActivityEvent)?
    /// A flood of refusals has the same token again and again.
    var lastLists: (grants: Grants, lists: TokenLists)?
}

/// Records refusals, and streams that lag or are ended, in the node's `Activity`.
extension Shard {
    // MARK: Refusals

    /// Recording a refusal takes as long as several requests, so it uses as much of the connection's turn.
    package func chargeRefusal(to connection: Connection) {
        connection.turnRequests = max(0, connection.turnRequests - 8)
    }

    /// Call `endTrackingRefusal` after the request's handler.
    @inline(__always)
    public mutating func beginTrackingRefusal(on connection: Connection) {
        metrics.refusal.servedConnection = connection.number
    }

    /// True: the caller describes the request, for `recordPendingRefusal`.
    @inline(__always)
    public mutating func endTrackingRefusal(on connection: Connection) -> Bool {
        metrics.refusal.servedConnection = RefusalContext.noConnection
        return metrics.refusal.pending?.connection == connection.number
    }

    /// `event` is nil for a request whose refusal is no news.
    public mutating func recordPendingRefusal(of event: ActivityEvent?) {
        guard let (_, status, reason) = metrics.refusal.pending.take(), let event else { return }
        recordRefusal(of: event, status: status, message: reason)
    }

    /// Describes the request whose error the connection gets next in this turn.
    public mutating func describePendingRefusal(as event: ActivityEvent, on connection: Connection)
    {
        metrics.refusal.expected = (connection.number, UInt64(turn.number), event)
    }

    /// The same for work on a key, before its reply is delivered to the ticket.
    mutating func describePendingRefusal(of caller: Caller, topic: String, ticket: UInt64) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        var connection = connection(ofTicket: ticket)
        if case .operation(let id) = mail.pending.recipient(at: index) {
            connection = transport.connection(mail.operations[id].connection)
        }
        guard let connection, connection.state == .open else { return }
        describePendingRefusal(of: caller, topic: topic, on: connection)
    }

    /// The same, by the request's sender and topic.
    public mutating func describePendingRefusal(
        of caller: Caller, topic: String, on connection: Connection
    ) {
        // A request that is still being served tells more.
        guard metrics.refusal.servedConnection != connection.number else { return }
        var event = activityEvent(for: connection)
        addIdentity(of: caller, to: &event)
        event.topics = [topic]
        describePendingRefusal(as: event, on: connection)
    }

    /// Every error of HTTP and `/ws` passes here.
    @inline(never)
    public mutating func recordRefusal(
        _ connection: Connection, status: HTTPStatus, error: ErrorText?
    ) {
        guard status.isReportable else { return }
        chargeRefusal(to: connection)
        let reason = error?.string ?? (unsafe String(decoding: status.reason, as: UTF8.self))
        if let expected = metrics.refusal.expected.take(), expected.connection == connection.number,
            expected.turn == turn.number
        {
            recordRefusal(of: expected.event, status: status, message: reason)
        } else if metrics.refusal.servedConnection == connection.number {
            metrics.refusal.pending = (connection.number, status, reason)
        } else {
            recordRefusal(of: activityEvent(for: connection), status: status, message: reason)
        }
    }

    mutating func recordRefusal(of request: ActivityEvent, status: HTTPStatus, message: String) {
        var event = request
        event.status = Int(status.rawValue)
        if status == .forbidden, let (reason, topic) = TopicText.parseRefusalMessage(message) {
            event.topics = [topic]
            return recordActivity(.refused, event: event, because: reason)
        }
        recordActivity(.refused, event: event, because: LoggedRequest.withoutQuotes(message))
    }

    /// Records a refusal that a protocol has sent in a form of its own.
    public mutating func recordRefusal(
        _ connection: Connection, of topic: String?, status: Int?, because reason: String
    ) {
        chargeRefusal(to: connection)
        var event = activityEvent(for: connection)
        event.status = status
        if let topic { event.topics = [topic] }
        recordActivity(.refused, event: event, because: reason)
    }

    // MARK: Streams

    /// Call before the node ends a connection against its client's will. Only subscribers are
    /// recorded.
    @inline(never)
    public mutating func recordForcedClose(of connection: Connection, because reason: String) {
        guard connection.state == .open else { return }
        if case .http2(let session) = connection.session {
            return unsafe session.forEachStream {
                recordForcedClose(of: transport.connection($1), because: reason)
            }
        }
        if let handler = streamHandler(of: connection) {
            guard !handler.isEnding else { return }
        } else if case .events(let stream) = connection.stream {
            guard !streamServer.summary(of: stream, in: states).hasEnded else { return }
        } else {
            guard hasChannelSubscriptions(connection) else { return }
        }
        recordActivity(.ended, event: streamActivityEvent(for: connection), because: reason)
    }

    /// The same for a connection that may carry no stream: its client is at fault, or must give way.
    package mutating func recordClose(of connection: Connection, because reason: String) {
        guard connection.state == .open else { return }
        if case .http2 = connection.session { recordForcedClose(of: connection, because: reason) }
        recordActivity(.ended, event: streamActivityEvent(for: connection), because: reason)
    }

    package mutating func recordActivity(
        _ kind: ActivityEvent.Kind, event: ActivityEvent, because reason: String
    ) {
        var event = event
        event.kind = kind
        event.reason = reason
        let nowMs = turn.wallMs
        nodeState.activity.withLock { $0.add(event, atMs: nowMs) }
    }

    // MARK: Describing

    /// The client of a connection, as far as it is known without a request. The connection's tenant
    /// does not count: a proxy or a backend sends the requests of many users on one connection.
    public mutating func activityEvent(for connection: Connection) -> ActivityEvent {
        var event: ActivityEvent
        if let address = handler(of: connection)?.describeClient(of: connection).address {
            event = ActivityEvent(from: address)
        } else if case .events(let stream) = connection.stream {
            event = ActivityEvent(network: streamServer.summary(of: stream, in: states).network)
        } else {
            event = ActivityEvent(from: PeerAddress.read(ofSocket: transport.fd(of: connection)))
        }
        if let credential = credential(of: connection) {
            event.user = userName(of: connection)
            event.lists = tokenTopicLists(of: credential.caller(atMs: turn.wallMs))
        }
        return event
    }

    /// The same with the topics of the connection's stream.
    package mutating func streamActivityEvent(for connection: Connection) -> ActivityEvent {
        var event = activityEvent(for: connection)
        event.topics = subscribedTopics(of: connection, limit: ActivityEvent.topicsMax).map {
            store.displayText(of: $0)
        }
        return event
    }

    package mutating func addIdentity(of caller: Caller, to event: inout ActivityEvent) {
        event.user = caller.isSignedIn ? userName(ofOwner: caller.principal) : nil
        event.lists = tokenTopicLists(of: caller)
    }

    /// Names the subject of a token that was refused, if its signature is good.
    public mutating func addIdentity(ofRefusedToken token: RawSpan, to event: inout ActivityEvent) {
        guard let subject = accounts.authenticator.subjectForDiagnostics(of: token) else { return }
        event.user = String(decoding: subject.name, as: UTF8.self)
        event.lists = subject.lists.map { TokenLists(read: $0.read, write: $0.write) }
    }

    /// nil: each request on the connection brings its own.
    mutating func credential(of connection: Connection) -> Credential? {
        if let handler = handler(of: connection) {
            return handler.credential
        }
        if case .events(let stream) = connection.stream {
            return streamServer.summary(of: stream, in: states).credential
        }
        return commandServer?.session(of: connection, in: states)?.credential
    }

    /// Who has signed in on the connection, even if the token has expired since.
    mutating func userName(of connection: Connection) -> String? {
        if let name = handler(of: connection)?.describeClient(of: connection).userName {
            return name
        }
        guard let credential = credential(of: connection), credential.hasSignedIn else {
            return nil
        }
        return userName(ofOwner: credential.principal)
    }

    private mutating func userName(ofOwner principal: RecordOwner) -> String {
        String(decoding: store.owners.name(of: principal.rawValue))
    }

    mutating func tokenTopicLists(of caller: Caller) -> TokenLists? {
        guard caller.grants != 0, let packed = accounts.grants.topicList(numbered: caller.grants)
        else {
            return nil
        }
        let grants = Grants(packed: packed)
        if let last = metrics.refusal.lastLists, last.grants == grants { return last.lists }
        let lists = TokenLists(read: grants.topics(for: .read), write: grants.topics(for: .write))
        metrics.refusal.lastLists = (grants, lists)
        return lists
    }

    mutating func subscribedTopics(of connection: Connection, limit: Int) -> [Topic] {
        guard case .events(let number) = connection.stream else { return [] }
        return streamServer.topics(of: number, limit: limit, in: states)
    }
}

extension ActivityEvent {
    package init(from address: IPAddress) {
        self.init(address: address.text, network: .address(address.network))
    }

    fileprivate init(network: UInt64) {
        self.init(address: IPAddress.text(ofNetwork: network), network: .address(network))
    }
}

extension Store {
    mutating func displayName(of table: TableNumber) -> [UInt8] {
        space(of: table) == .shared ? unsafe Array(tableName(table)) : TopicText.privateSpace
    }

    package mutating func displayText(of topic: Topic) -> String {
        displayText(in: topic.table, key: topic.key, isKey: topic.isKey)
    }

    package mutating func displayText(in table: TableNumber, key: [UInt8], isKey: Bool) -> String {
        TopicText.make(table: displayName(of: table), key: key, isKey: isKey)
    }
}

extension HTTPStatus {
    /// A 404 is an ordinary reply: the key is absent.
    @inline(__always)
    public var isRefusal: Bool { rawValue >= 400 && self != .notFound }
    /// A 412 is a step of every read-modify-write that meets another.
    @inline(__always)
    public var isReportable: Bool { isRefusal && self != .preconditionFailed }

}
