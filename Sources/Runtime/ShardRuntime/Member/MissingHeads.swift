import Cluster
import Keyspace
import Safety
import Storage

/// The logs whose head on this shard did not match a committed edit.
struct MissingHeads {
    /// The search for one head. A log that loses its head again gets a new search.
    final class Search {
        let name: RecordName
        /// The last edit that did not match.
        fileprivate(set) var edit: Entry
        fileprivate var requestsLeft = MissingHeads.requestsMax

        fileprivate init(_ name: RecordName, edit: Entry) {
            self.name = name
            self.edit = edit
        }

        /// The entry for the strong log that asks the other members for the head.
        var request: Entry {
            var entry = edit
            entry.key = MissingHeads.requestMark
            return entry
        }

        func allMembersDidReadRequest() {
            invariant(requestsLeft > 0, "a head was requested after its search had ended")
            requestsLeft -= 1
        }
    }

    enum Action {
        case request
        /// The head has arrived, or is no longer needed.
        case stop
        case reportLoss
    }

    /// The `key` of an edit in the strong log, and of one that a member repeats to ask for the head.
    static let editMark = Array("edit".utf8)
    static let requestMark = Array("lacks".utf8)
    static let replyTimeoutMs: UInt64 = 2000
    /// A search ends after this many requests. Every member has read them, so the head is lost.
    private static let requestsMax = 15

    private var searches: [RecordName: Search] = [:]

    var isEmpty: Bool { searches.isEmpty }

    func contains(_ name: RecordName) -> Bool { searches[name] != nil }

    /// Returns the search that the shard must begin; nil: one is under way.
    mutating func editDidNotMatch(_ edit: Entry, of name: RecordName) -> Search? {
        if let search = searches[name] {
            search.edit = edit
            return nil
        }
        let search = Search(name, edit: edit)
        searches[name] = search
        return search
    }

    /// Call after a merge, with the stamp that the shard's record has now.
    mutating func didMerge(_ name: RecordName, ownStamp: Stamp) {
        guard let search = searches[name], !search.edit.stamp.replaces(ownStamp) else { return }
        searches[name] = nil
    }

    /// Call when a search begins, and whenever one of its requests has had its time.
    mutating func advance(_ search: Search, isInCluster: Bool) -> Action {
        guard searches[search.name] === search else { return .stop }
        if search.requestsLeft > 0, isInCluster { return .request }
        searches[search.name] = nil
        return .reportLoss
    }

    mutating func cancelAll() { searches = [:] }
}
