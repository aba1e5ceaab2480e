import Keyspace

/// An admin's request about clients, which one node passes on to the other members.
public enum AdminQuestion: Equatable, Sendable {
    case connections(ClientSearch)
    /// Closes the connection with this address.
    case close(String)
    case activity(ClientSearch, limit: Int)
}

/// Narrows a list to one user, to one topic, or to both.
public struct ClientSearch: Equatable, Sendable {
    /// The names that the user may have. If it is empty, the list is not narrowed by user.
    public var names: [String]
    /// If it is empty, the list is not narrowed by topic.
    public var topic: String

    public init(names: [String] = [], topic: String = "") {
        self.names = names
        self.topic = topic
    }

    public var isEmpty: Bool { names.isEmpty && topic.isEmpty }
}

extension Packer {
    mutating func put(_ question: AdminQuestion) {
        switch question {
        case .connections(let search) where search.isEmpty: put(UInt8(0))
        case .close(let address):
            put(UInt8(1))
            put(address)
        case .connections(let search):
            put(UInt8(2))
            put(search)
        case .activity(let search, let limit):
            put(UInt8(3))
            put(search)
            put(UInt32(clamping: limit))
        }
    }

    private mutating func put(_ search: ClientSearch) {
        put(search.topic)
        put(UInt8(search.names.count))
        for name in search.names { put(name) }
    }
}

extension Unpacker {
    mutating func readAdminQuestion() -> AdminQuestion? {
        switch read(UInt8.self) {
        case 0: .connections(ClientSearch())
        case 1: .close(readText())
        case 2: .connections(readSearch())
        case 3: .activity(readSearch(), limit: Int(read(UInt32.self)))
        default: nil
        }
    }

    private mutating func readSearch() -> ClientSearch {
        var search = ClientSearch(topic: readText())
        for _ in 0..<read(UInt8.self) { search.names.append(readText()) }
        return search
    }
}
