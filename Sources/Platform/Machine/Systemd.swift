import CMachine
import Glibc

/// The node's side of sd_notify(3) and of systemd's file descriptor store.
///
/// systemd keeps a copy of each listening socket while the node restarts, and passes it to the next
/// process. So clients wait in the socket's queue. Without systemd these calls do nothing.
public enum Systemd {
    private static let listenerName = "listener"
    /// Passed descriptors follow stderr.
    private static let firstPassed: Int32 = 3

    public static var isSupervising: Bool { ProcessFacts.environment("NOTIFY_SOCKET") != nil }

    /// Lets `systemctl start` return. `systemctl status` shows the text.
    public static func notifyReady(status: String, _ log: Logger) {
        send("READY=1\nSTATUS=\(status.prefix { !$0.isNewline })", log)
    }

    /// systemd ignores a socket that it already has.
    public static func store(listener fd: Int32, _ log: Logger) {
        send("FDSTORE=1\nFDNAME=\(listenerName)", attaching: fd, log)
    }

    /// The sockets that the last run has stored.
    public static var storedListeners: [Int32] {
        guard ProcessFacts.environment("LISTEN_PID") == String(getpid()) else { return [] }
        let names = (ProcessFacts.environment("LISTEN_FDNAMES") ?? "").split(separator: ":")
        return names.indices.filter { names[$0] == listenerName }.map { firstPassed + Int32($0) }
    }

    /// Ends the listening of all copies of a socket, which frees its port at once. systemd sees the
    /// hang-up and closes its copy.
    public static func discard(listener fd: Int32) { shutdown(fd, Int32(SHUT_RDWR)) }

    private static func send(_ text: String, attaching fd: Int32 = -1, _ log: Logger) {
        guard let path = ProcessFacts.environment("NOTIFY_SOCKET") else { return }
        let code = unsafe nt_send_datagram(path, text, fd)
        guard code != 0 else { return }
        log.warn("systemd not notified", ("error", "\(SystemError("send to \(path)", code))"))
    }

}
