import Cluster
import Wire

/// A session's part in the commands on spread tables. It forwards them, or it is a proxied
/// session, and runs them for a client of another node.
struct ProxyState {
    /// Set once the client has used a spread table.
    private(set) var forwarding: ForwardedCommands?
    /// Set for a proxied session: the groups whose commands it bounces. See
    /// `ProxyControl.notRunReply`.
    private var refusedGroups: GroupSet?

    var isProxied: Bool { refusedGroups != nil }

    mutating func beginForwarding(for connection: UInt32) -> ForwardedCommands {
        let known = forwarding ?? ForwardedCommands(connection: connection)
        forwarding = known
        return known
    }

    /// Makes this a proxied session that refuses nothing.
    mutating func acceptAllGroups() { refusedGroups = [] }

    mutating func refuseAllGroups() { refusedGroups = .all }

    /// Whether a command bounces. Then so do the later ones about its groups, which would overtake
    /// it. `groups` is `.all` if the command is about no group in particular.
    mutating func bounces(_ command: RESPCommand, about groups: GroupSet, served: GroupSet) -> Bool
    {
        let refused = refusedGroups ?? []
        let isAccepted =
            groups == .all || groups.isSubset(of: served) && !groups.isSubset(of: refused)
        if isAccepted, refused != .all { return false }
        // The commands around a transaction must not bounce without it.
        if command == .multi || command == .unwatch || command == .client { return false }
        refusedGroups = refused.union(groups)
        return true
    }
}
