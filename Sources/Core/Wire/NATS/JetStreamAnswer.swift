/// The parts of a JetStream reply that the node uses.
public struct JetStreamAnswer: Equatable, Sendable {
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
    public static func parse(_ text: [UInt8]) -> JetStreamAnswer? {
        unsafe text.withUnsafeBytes { bytes in
            var answer = JetStreamAnswer()
            switch unsafe JSONScanner.find("error", in: bytes) {
            case .invalid, .repeated: return nil
            case .absent: break
            case .found(let range):
                let error = unsafe UnsafeRawBufferPointer(rebasing: bytes[range])
                answer.errorCode =
                    unsafe number("err_code", in: error).map(Int.init(clamping:)) ?? -1
                answer.reason = unsafe string("description", in: error) ?? ""
                return answer
            }
            answer.sequence = unsafe number("seq", in: bytes)
            if case .found(let range) = unsafe JSONScanner.find("config", in: bytes) {
                let config = unsafe UnsafeRawBufferPointer(rebasing: bytes[range])
                answer.replicas = unsafe number("num_replicas", in: config).map(Int.init(clamping:))
            }
            if case .found(let range) = unsafe JSONScanner.find("state", in: bytes) {
                answer.state = unsafe state(of: UnsafeRawBufferPointer(rebasing: bytes[range]))
            }
            if case .found(let range) = unsafe JSONScanner.find("cluster", in: bytes) {
                answer.currentServers = unsafe currentServers(
                    of: UnsafeRawBufferPointer(rebasing: bytes[range]))
            }
            return answer
        }
    }

    private static func currentServers(of cluster: UnsafeRawBufferPointer) -> [String] {
        guard let leader = unsafe string("leader", in: cluster) else { return [] }
        var names = [leader]
        guard case .found(let range) = unsafe JSONScanner.find("replicas", in: cluster) else {
            return names
        }
        let list = unsafe UnsafeRawBufferPointer(rebasing: cluster[range])
        var elements = unsafe JSONElements(list)
        while case .element(let place) = elements.next() {
            let replica = unsafe UnsafeRawBufferPointer(rebasing: list[place])
            guard case .found(let flag) = unsafe JSONScanner.find("current", in: replica),
                unsafe replica[flag.lowerBound] == UInt8(ascii: "t"),
                let name = unsafe string("name", in: replica)
            else { continue }
            names.append(name)
        }
        return names
    }

    private static func state(of bytes: UnsafeRawBufferPointer) -> State {
        var subjects: [String] = []
        if case .found(let range) = unsafe JSONScanner.find("subjects", in: bytes) {
            let object = unsafe UnsafeRawBufferPointer(rebasing: bytes[range])
            var members = unsafe JSONMembers(object)
            while case .member(let member) = members.next() {
                // Subjects contain no JSON escapes, so removing the quotes is enough.
                let name = unsafe object[
                    (member.name.lowerBound + 1)..<(member.name.upperBound - 1)]
                unsafe subjects.append(String(decoding: name, as: UTF8.self))
            }
        }
        return unsafe State(
            bytes: number("bytes", in: bytes) ?? 0,
            firstSequence: number("first_seq", in: bytes) ?? 0,
            lastSequence: number("last_seq", in: bytes) ?? 0, subjects: subjects)
    }

    /// The value of the named member, if it is a whole number.
    public static func number(_ name: StaticString, in bytes: UnsafeRawBufferPointer) -> UInt64? {
        guard case .found(let range) = unsafe JSONScanner.find(name, in: bytes),
            case .exact(let value) = unsafe JSONNumber.integer(
                UnsafeRawBufferPointer(rebasing: bytes[range]))
        else { return nil }
        return UInt64(exactly: value)
    }

    /// The value of the named member, if it is a string.
    public static func string(_ name: StaticString, in bytes: UnsafeRawBufferPointer) -> String? {
        guard case .found(let range) = unsafe JSONScanner.find(name, in: bytes) else { return nil }
        let raw = unsafe UnsafeRawBufferPointer(rebasing: bytes[range])
        return unsafe withUnsafeTemporaryAllocation(
            byteCount: JSONString.decodedCountMax(raw) + 1, alignment: 1
        ) { room in
            guard let count = unsafe JSONString.decode(raw, into: room) else { return nil }
            return unsafe String(decoding: room.prefix(count), as: UTF8.self)
        }
    }
}
