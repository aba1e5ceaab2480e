internal import Machine

/// An engine without streams that runs for a few seconds before a join. It shows whether the
/// engines reach each other, and counts for no majority.
///
/// Like ``EngineSupervisor``, it belongs to one thread.
public final class EngineTrial {
    private let folder: String
    private let supervisor: EngineSupervisor
    private let link: EngineLink

    /// Starts the engine. It has its own name and folder, and ends with this object.
    public init(
        path: String?, directory: String, clusterID: String, keys: ClusterKeys, listen: String,
        advertise: String, routes: [String]
    ) throws(EngineFailure) {
        try Self.checkPortIsFree(at: listen)
        folder = directory + "/trial"
        var settings = EngineSupervisor.Settings(
            binary: try EngineBinary.find(path, directory: directory), directory: folder,
            nodeName: "trial-\(String(UInt64.random(in: 0 ... .max), radix: 36))",
            clusterID: clusterID, keys: keys, listen: listen, advertise: advertise, routes: routes)
        settings.isTrial = true
        supervisor = EngineSupervisor(settings)
        try supervisor.start()
        link = EngineLink([supervisor.address], clusterID: clusterID)
        link.subscribe("l.*")
    }

    deinit {
        supervisor.stop()
        FileBytes.removeAll(below: folder)
    }

    private static func checkPortIsFree(at listen: String) throws(EngineFailure) {
        let port = listen.split(separator: ":").last.flatMap { UInt16($0) } ?? 0
        do throws(SystemError) {
            _ = try Listener.listen(
                on: .resolve(host: EngineConfiguration.host(of: listen), port: port))
        } catch {
            throw EngineFailure(
                "NATS cannot listen at \(listen)",
                hint: "free that port, or choose another one with --engine-port")
        }
    }

    /// Sends a heartbeat in the name of a member. Members answer that of 0 with their own.
    public func sendHeartbeat(as origin: UInt8) { link.publish("l.\(origin)", []) }

    /// Waits for heartbeats, and returns the members that sent them.
    public func pollHeartbeatSenders(timeoutMs: Int) -> [UInt8] {
        link.waitForEvents(timeoutMs: timeoutMs, alsoReadable: -1).compactMap {
            guard case .message(let subject, _, _) = $0 else { return nil }
            return UInt8(subject.dropFirst(2))
        }
    }
}
