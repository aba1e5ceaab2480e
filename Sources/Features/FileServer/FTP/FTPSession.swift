import Accounts
import Files
import Identity
import Pools
import Safety
import Storage
import Wire

/// One client of FTP. Its sockets are connections of one shard: the control connection, and at most one
/// passive listener or data connection.
final class FTPSession {
    /// The number of the control connection. It is valid until `isOver`.
    let control: UInt32
    /// The only address that a data connection may have.
    let peer: IPAddress
    /// Until then the client may log in.
    let loginDueMs: UInt64
    let settings: FTPSettings
    /// No more commands are served, and the results of work in flight are dropped.
    var isOver = false

    var credential = Credential()
    /// The argument of USER.
    var name: [UInt8]?
    var failedLogins = 0
    /// AUTH TLS was accepted, so the client's next bytes are a handshake.
    var expectsHandshake = false
    /// PROT P: data connections use TLS.
    var protectsData = false
    /// EPSV ALL: the client has promised to use no other way to a data connection.
    var usesOnlyEPSV = false

    var folder = FilePath.root
    /// From REST, for the next transfer.
    var offset = 0
    /// The length of a broken-off upload that SIZE has reported, until the next transfer.
    var reportedPartial: (path: FilePath, size: Int)?
    /// From RNFR, for the next command.
    var renameSource: FilePath?
    /// A login or a call to the files is in flight. Commands wait.
    var isAwaitingResult = false

    /// The number of the passive listener.
    var passive: UInt32?
    /// From PORT or EPRT: the client's port, to which the next transfer connects.
    var activePort: UInt16?
    var data: FTPDataConnection?
    var transfer: FTPTransfer?

    init(control: UInt32, peer: IPAddress, loginDueMs: UInt64, settings: FTPSettings) {
        self.settings = settings
        self.control = control
        self.peer = peer
        self.loginDueMs = loginDueMs
    }

    /// Ignores the token's expiry, so that the tenant who acquired a port also releases it.
    var tenant: Tenant { Tenant(credential.caller(atMs: .min), network: peer.network) }
    var isDataConnectionPrepared: Bool { passive != nil || activePort != nil || data != nil }
    var isBusy: Bool { isAwaitingResult || transfer != nil }
}

struct FTPDataConnection {
    let connection: UInt32
    /// In active mode: when the connect began, until it has succeeded.
    var connectingSinceMs: UInt64?
    /// How often the client has ended its sending: in TLS, and then on the socket.
    var inputEndCount = 0
    /// Bytes since the last check for slow clients.
    var receivedCount = 0
    /// When an upload that the client has ended counts as complete.
    var completeAtMs: UInt64?
}

/// What travels on a data connection, from the reply 150 on.
enum FTPTransfer {
    case upload(Upload)
    case download(Download)
    case listing(FTPListingRun)
}

/// A listing in progress. It holds one page at a time.
final class FTPListingRun {
    let form: FTPListing
    let folder: FilePath
    /// Only names that match are listed, as for `mget *.csv`.
    var pattern: [UInt8]?
    /// What the client wrote before the last name. NLST repeats it, so that RETR finds the file.
    var prefix: [UInt8] = []
    /// Where the next page begins; nil after the last.
    var next: [UInt8]? = []
    /// Lines that are not in the connection's output yet.
    var text: [UInt8] = []
    private let memory: TransferMemory

    init(_ form: FTPListing, of folder: FilePath, _ memory: TransferMemory) {
        self.form = form
        self.folder = folder
        self.memory = memory
    }

    func add(_ entries: [FileEntry], next: [UInt8]?, nowMs: Int64) {
        self.next = next
        for entry in entries where matchesPattern(entry.name) {
            let name = form == .names ? prefix + entry.name : entry.name
            text += FTPListing.sanitizedLine(form.text(of: entry, name: name, nowMs: nowMs))
        }
    }

    private func matchesPattern(_ name: [UInt8]) -> Bool {
        guard let pattern else { return true }
        return Glob.matches(pattern.bytes, name.bytes)
    }
}

extension FTPListing {
    func text(of entry: FileEntry, name: [UInt8], nowMs: Int64) -> [UInt8] {
        formatEntry(
            name: name, size: entry.isFolder ? nil : entry.size, timeMs: entry.timeMs, nowMs: nowMs)
    }
}

extension FilePath {
    /// As an FTP client sees it.
    var absolute: [UInt8] { [UInt8(ascii: "/")] + bytes }
}

extension FTPReply {
    static let revoked = FTPReply(421, "The login has ended: log in again")
    static let draining = FTPReply(421, "The node is shutting down: connect again")
    static let noDataConnection = FTPReply(425, "No data connection: use EPSV, PASV, EPRT or PORT")
    static let complete = FTPReply(226, "The transfer is complete")
    static let interrupted = FTPReply(426, "The transfer was interrupted")

    init(_ failure: FileFailure) {
        let code =
            switch failure {
            case .unavailable: 450
            case .signedOut: 530
            case .tooLarge, .overQuota, .diskFull, .noCapacity: 552
            case .badPath: 553
            case .badOffset: 554
            default: 550
            }
        self.init(code, failure.message)
    }
}
