/// The node's own listening sockets, in the order of `Listeners.fds`. Those of features follow.
@usableFromInline package enum ListenerKind: UInt32 {
    case main, resp, operations

    static let firstOfFeatures = 3
    /// The drivers have room for eight listeners, and so has the systemd unit's store.
    package static let featuresMax = 5
}
