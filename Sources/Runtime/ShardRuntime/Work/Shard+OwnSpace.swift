import HTTPAPI
package import Identity
package import Keyspace
import Safety
import Storage
import Wire

/// A user's private space, which `/v1/kv` and a Redis session can reach.
///
/// A space is a table `default` that belongs to one user. It is an ordinary table with the rule
/// `owner`, so requests take the usual code path, and `Keyspace/Access` decides. No other route
/// names it, so a request can reach only its sender's space.
extension Shard {
    /// The space of a user. Identifiers are random, so their lower half is enough to distinguish
    /// users. Even after a collision, each user would see only their own records.
    static func privateSpace(of user: Identifier) -> Space {
        Space(rawValue: user.low == 0 ? ~0 : user.low)
    }

    /// The number of the user's private table, which is made if it is missing. nil: the node has
    /// too many.
    package mutating func privateTable(of user: Identifier) -> TableNumber? {
        let space = Self.privateSpace(of: user)
        let name = TableName.defaultName.bytes
        return store.findOrAddPrivateTable(in: space, named: name)
    }

    /// Converts the outcome for a record to the reply format of `/v1/kv`.
    mutating func convertToKVReply(_ outcome: inout Outcome, of work: TableWork) {
        switch (work.kind, outcome.status) {
        case (.get, .ok):
            guard case .record(let record) = outcome.body else { break }
            outcome.body = unsafe .value(record)
            outcome.extras.valueType =
                unsafe record.kind == .bytes ? record.contentType : ContentTypes.json
        case (.delete, .notFound) where unsafe work.ifMatch != nil: break
        case (.put, .created), (.delete, .ok), (.delete, .notFound):
            outcome.status = .ok
            outcome.body = unsafe .stored(StoredText(key: work.key, node: settings.nodeAddress))
        default: break
        }
    }
}
