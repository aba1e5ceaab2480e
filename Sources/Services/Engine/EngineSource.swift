internal import Machine
import Safety
internal import Wire

/// `--engine`: where a node's engine comes from.
public enum EngineSource: Sendable {
    /// The node starts its own. nil: it searches for the program.
    case own(path: String?)
    /// Servers that an operator runs.
    case shared([EngineLink.Address])

    private static let timeoutMs: UInt64 = 5000

    public init(_ text: String?, isCommandLine: Bool) throws(EngineFailure) {
        if let text, text.contains("://") {
            self = .shared(try EngineLink.Address.parse(text, isCommandLine: isCommandLine))
        } else {
            self = .own(path: text)
        }
    }

    /// Throws if a cluster cannot run on this engine. It may block for seconds.
    public func requireUsableEngine(directory: String) throws(EngineFailure) {
        switch self {
        case .own(let path): _ = try EngineBinary.find(path, directory: directory)
        case .shared(let addresses):
            let link = EngineLink(addresses, clusterID: "check", isShared: true)
            let endMs = Clock.monotonicMs() + Self.timeoutMs
            while !link.isConnected, Clock.monotonicMs() < endMs {
                _ = link.waitForEvents(timeoutMs: 100, alsoReadable: -1)
            }
            guard link.isConnected else {
                throw EngineFailure("no connection to NATS", hint: link.lastError ?? "")
            }
            guard Self.isUsable(serverInfo: link.greeting) else {
                throw EngineFailure(
                    "NATS does not meet the requirements",
                    hint:
                        "it needs version \(EngineBinary.versionText(EngineBinary.minimumVersion)) or later, "
                        + "JetStream, and max_payload: 16MB")
            }
        }
    }

    private static func isUsable(serverInfo greeting: [UInt8]) -> Bool {
        // A server without JetStream omits the field `jetstream`.
        guard case .found = JSONScanner.findMember("jetstream", in: greeting.bytes),
            let version = JetStreamReply.string("version", in: greeting.bytes),
            let bytes = JetStreamReply.number("max_payload", in: greeting.bytes)
        else { return false }
        return EngineBinary.isSupported(version: version)
            && bytes >= EngineConfiguration.messageBytesMax
    }
}
