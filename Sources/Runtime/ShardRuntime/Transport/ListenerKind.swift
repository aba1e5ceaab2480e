/// The listening sockets that a node may have, in the order of `Listeners.fds`.
public enum ListenerKind: UInt32 {
    case main, resp, operations, ftp

    var belongsToFeature: Bool { rawValue > Self.operations.rawValue }
}
