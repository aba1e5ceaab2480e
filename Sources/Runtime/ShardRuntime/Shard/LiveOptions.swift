import Keyspace
import Machine
package import Options
package import Storage
import Synchronization

/// The node's options, with the changes that `CONFIG SET` has made on any member.
///
/// Each changed option is a record of `ReservedTable.settings`, so it is journaled and replicated
/// like the settings of a table. Such a record overrides the rules in the cluster's file.
package final class LiveOptions: Sendable {
    private struct Values {
        var configuration = Configuration()
        var stamps: [SharedOption: Stamp] = [:]
    }

    private let values = Guarded(Values())
    private let areScriptsOpen = Atomic(false)
    private let isEvicting = Atomic(false)
    private let isRedirecting = Atomic(false)

    package var current: Configuration { values.withLock { $0.configuration } }
    package var everybodyRunsScripts: Bool { areScriptsOpen.load(ordering: .relaxed) }
    var evicts: Bool { isEvicting.load(ordering: .relaxed) }
    /// `--resp-cluster redirect`.
    package var redirects: Bool { isRedirecting.load(ordering: .relaxed) }

    package func signupPolicy(isLocalMode: Bool) -> Signup {
        switch values.withLock({ $0.configuration.signup }) {
        case .open: .open
        case .closed: .closed
        case nil: isLocalMode ? .local : .closed
        }
    }

    /// Called before the node serves records.
    package func initialize(with configuration: Configuration, registry: TableRegistry) {
        values.withLock { $0.configuration = configuration }
        apply(configuration, to: registry)
    }

    /// Applies an option unless it has a newer value. A local change arrives here only after its
    /// sync, so a later change from another node may arrive first.
    func set(_ option: SharedOption, to value: String, at stamp: Stamp, registry: TableRegistry) {
        values.withLock { values in
            guard stamp >= values.stamps[option] ?? stamp,
                values.configuration.set(option, to: value)
            else { return }
            values.stamps[option] = stamp
            apply(values.configuration, to: registry)
        }
    }

    private func apply(_ configuration: Configuration, to registry: TableRegistry) {
        let isOpen = configuration.scripts == .everyone
        areScriptsOpen.store(isOpen, ordering: .relaxed)
        isRedirecting.store(configuration.respCluster == .redirect, ordering: .relaxed)
        let evicts = configuration.eviction == .lru
        let evicted = isEvicting.exchange(evicts, ordering: .relaxed)
        registry.setDefaultRules(
            Self.inheritedRules(configuration), notifiesAnyway: evicted != evicts)
    }

    /// The rules of tables that have none of their own.
    private static func inheritedRules(_ configuration: Configuration) -> TableRules {
        let read: ReadRule =
            switch configuration.tableRead {
            case .everybody: .open
            case .authenticated: .authenticated
            case .owner: .owner
            case .granted: .granted
            case .admin: .admin
            }
        let write: WriteRule =
            switch configuration.tableWrite {
            case .owner: .owner
            case .authenticated: .authenticated
            case .granted: .granted
            case .admin: .admin
            }
        return TableRules(read: read, write: write)
    }
}
