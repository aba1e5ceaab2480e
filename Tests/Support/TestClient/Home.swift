import Glibc
import Testing

/// A directory that outlives the nodes that run in it.
public final class Home {
    public let path: String
    public init() throws { path = try Server.temporaryDirectory() }
    deinit { Server.removeTree(path) }
    public var data: String { path + "/data" }

    /// The journal's files.
    public var logs: [String] { entries(of: data + "/journal").sorted() }
}

extension Server {
    /// Kills the node, and expects that it had not ended before.
    public func crash(sourceLocation: SourceLocation = #_sourceLocation) {
        signal(SIGKILL)
        #expect(waitForExit() == .signal(SIGKILL), sourceLocation: sourceLocation)
    }

    /// Asks the node to stop, and expects a clean exit.
    public func drain(sourceLocation: SourceLocation = #_sourceLocation) {
        signal(SIGTERM)
        #expect(waitForExit() == .code(0), sourceLocation: sourceLocation)
    }
}
