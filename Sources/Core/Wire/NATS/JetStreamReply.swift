import Safety

/// The parts of a JetStream reply that the node uses.
public struct JetStreamReply: Equatable, Sendable {
    /// The sequence number of a stored message.
    public var sequence: UInt64?
    /// JetStream's error code, such as 10071; 0 on success.
    public var errorCode = 0
    public var reason = ""
    /// The configured number of replicas of the stream.
    public var replicas: Int?
    /// The names of the servers whose copy of the stream is up to date.
    public var currentServers: [String] = []

    /// The state of the stream's contents.
    public var state: State?

    public struct State: Equatable, Sendable {
        public var bytes: UInt64
        public var firstSequence: UInt64
        public var lastSequence: UInt64
        /// Filled only if the request asked for subjects.
        public var subjects: [String]
    }

    public init(sequence: UInt64? = nil) { self.sequence = sequence }

    /// Error codes that the client handles.
    public static let wrongSequence = 10071
    /// Another append to this subject is under way, and its sequence is not known yet.
    public static let sequenceInFlight = 10164
    public static let streamNotFound = 10059
    public static let noSuchServer = 10044

    /// The last sequence of the subject, from `wrong last sequence: 17`.
    public var lastSequence: UInt64? {
        guard errorCode == Self.wrongSequence, let colon = reason.lastIndex(of: ":") else {
            return nil
        }
        return UInt64(reason[reason.index(after: colon)...].drop { $0 == " " })
    }

    /// Returns nil if the text is not a JetStream reply.
    public static func parse(_ text: [UInt8]) -> JetStreamReply? {
        let bytes = text.bytes
        var reply = JetStreamReply()
        switch JSONScanner.findMember("error", in: bytes) {
        case .invalid, .repeated: return nil
        case .absent: break
        case .found(let range):
            let error = bytes.extracting(range)
            reply.errorCode = number("err_code", in: error).map(Int.init(clamping:)) ?? -1
            reply.reason = string("description", in: error) ?? ""
            return reply
        }
        reply.sequence = number("seq", in: bytes)
        if case .found(let range) = JSONScanner.findMember("config", in: bytes) {
            let config = bytes.extracting(range)
            reply.replicas = number("num_replicas", in: config).map(Int.init(clamping:))
        }
        if case .found(let range) = JSONScanner.findMember("state", in: bytes) {
            reply.state = parseState(of: bytes.extracting(range))
        }
        if case .found(let range) = JSONScanner.findMember("cluster", in: bytes) {
            reply.currentServers = parseCurrentServers(of: bytes.extracting(range))
        }
        return reply
    }

    private static func parseCurrentServers(of cluster: RawSpan) -> [String] {
        guard let leader = string("leader", in: cluster) else { return [] }
        var names = [leader]
        guard case .found(let range) = JSONScanner.findMember("replicas", in: cluster) else {
            return names
        }
        let list = cluster.extracting(range)
        var elements = JSONElements(list)
        while case .element(let elementRange) = elements.next() {
            let replica = list.extracting(elementRange)
            guard case .found(let flag) = JSONScanner.findMember("current", in: replica),
                replica[flag.lowerBound] == UInt8(ascii: "t"),
                let name = string("name", in: replica)
            else { continue }
            names.append(name)
        }
        return names
    }

    private static func parseState(of bytes: RawSpan) -> State {
        var subjects: [String] = []
        if case .found(let range) = JSONScanner.findMember("subjects", in: bytes) {
            let object = bytes.extracting(range)
            var members = JSONMembers(object)
            while case .member(let member) = members.next() {
                // Subjects contain no JSON escapes, so removing the quotes is enough.
                let name = object.extracting(
                    member.name.lowerBound + 1..<member.name.upperBound - 1)
                subjects.append(String(decoding: name))
            }
        }
        return State(
            bytes: number("bytes", in: bytes) ?? 0,
            firstSequence: number("first_seq", in: bytes) ?? 0,
            lastSequence: number("last_seq", in: bytes) ?? 0, subjects: subjects)
    }

    /// The value of the named member, if it is a whole number.
    public static func number(_ name: StaticString, in bytes: RawSpan) -> UInt64? {
        guard case .found(let range) = JSONScanner.findMember(name, in: bytes),
            case .exact(let value) = JSONNumber.parseInteger(bytes.extracting(range))
        else { return nil }
        return UInt64(exactly: value)
    }

    /// The value of the named member, if it is a string.
    public static func string(_ name: StaticString, in bytes: RawSpan) -> String? {
        guard case .found(let range) = JSONScanner.findMember(name, in: bytes) else { return nil }
        return JSONString.decoded(bytes.extracting(range)).map {
            String(decoding: $0, as: UTF8.self)
        }
    }
}
