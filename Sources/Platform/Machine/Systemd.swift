import CMachine
import Glibc

/// The node's side of sd_notify(3) and of systemd's file descriptor store.
///
/// systemd keeps a copy of each listening socket while the node restarts, and passes it to the next
/// process. So clients wait in the socket's queue. Without systemd these calls do nothing.
public enum Systemd {
    private static let listenerName = "listener"
    /// Inherited descriptors follow stderr.
    private static let firstInheritedFD: Int32 = 3

    public static var isSupervising: Bool { SystemInfo.environment("NOTIFY_SOCKET") != nil }

    /// Lets `systemctl start` return. `systemctl status` shows the text.
    public static func notifyReady(status: String, log: Logger) {
        sendNotification("READY=1\nSTATUS=\(status.prefix { !$0.isNewline })", log: log)
    }

    /// systemd ignores a socket that it already has.
    public static func addToFDStore(listener fd: Int32, log: Logger) {
        sendNotification("FDSTORE=1\nFDNAME=\(listenerName)", attaching: fd, log: log)
    }

    /// The sockets that the last run has stored.
    public static var storedListeners: [Int32] {
        guard SystemInfo.environment("LISTEN_PID") == String(getpid()) else { return [] }
        let names = (SystemInfo.environment("LISTEN_FDNAMES") ?? "").split(separator: ":")
        return names.indices.filter { names[$0] == listenerName }.map {
            firstInheritedFD + Int32($0)
        }
    }

    /// Ends the listening of all copies of a socket, which frees its port at once. systemd sees the
    /// hang-up and closes its copy.
    public static func shutDown(listener fd: Int32) { shutdown(fd, Int32(SHUT_RDWR)) }

    private static func sendNotification(_ text: String, attaching fd: Int32 = -1, log: Logger) {
        guard let path = SystemInfo.environment("NOTIFY_SOCKET") else { return }
        let code = unsafe nt_send_datagram(path, text, fd)
        guard code != 0 else { return }
        log.warn("systemd not notified", ("error", "\(SystemError("send to \(path)", code))"))
    }

}
