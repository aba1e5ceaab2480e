import Accounts
import HTTPAPI
import Identity
import Keyspace
import Machine
import Pools
import Safety
import Wire

typealias WebSocketID = SlotID<WebSocketSession>

/// The state of a connection that has changed from HTTP to WebSocket: a few hundred bytes, and the
/// message that is arriving in several parts, if there is one.
struct WebSocketSession {
    enum Purpose: UInt8 {
        /// `/ws`: operations, many of which may be in flight at once.
        case operations
        /// A subscribe URL: events only. Messages from the client are ignored.
        case events
        /// `/app/KEY`: Pusher's protocol.
        case pusher
        /// For tests only: sends every message back.
        case echo
    }

    let purpose: Purpose
    /// Distinguishes this session from earlier ones of the same slot.
    let serial: UInt32
    var reader = WebSocketReader()
    var ending = WebSocketEnding()

    /// The credential from the opening request, or the latest token that the client has sent.
    var credential: Credential
    /// The address that `--rate` counts for requests without valid credentials.
    let address: IPAddress

    /// When the next ping is due, or when the client's time to answer a Close ends.
    var beatMs: UInt64
    /// Since when a frame or message has been incomplete; 0 when none is.
    var incompleteSinceMs: UInt64 = 0
    /// How many bytes have arrived since then.
    var incompleteBytes = 0

    /// Operations whose answers are pending.
    var pendingCount: UInt32 = 0
    /// Who has signed in while some were pending.
    var nextPayer: Payer? = nil
    /// The parts of a message that have arrived.
    var message: [UInt8] = []
    /// How much of the body budget `message` has taken.
    var messageCapacity = 0
    var payer = Payer.backend
    /// A page of keys that is being collected; the next operation waits for it.
    var listing: ListingID? = nil

    var translator: (any StreamTranslator)? = nil

    init(
        _ purpose: Purpose, serial: UInt32, credential: Credential,
        address: IPAddress, beatMs: UInt64
    ) {
        self.purpose = purpose
        self.serial = serial
        self.credential = credential
        self.address = address
        self.beatMs = beatMs
    }

    /// The error for a request that needs credentials and has none that are valid.
    var tokenRefusal: ErrorText {
        !credential.hasSignedIn
            ? "This needs a token: get one with POST /auth/NAME and open /ws?access_token=TOKEN"
            : "The token has expired: send {\"op\":\"auth\",\"token\":…} with a new one"
    }

    /// The most operations of one connection in flight on other shards; the next one waits.
    static let pendingMax: UInt32 = 256
    /// The first allocation for a fragmented message. Each later one doubles it.
    static let messageBytesFirst = 4096
    /// A client has this long to answer our Close.
    static let closeMs: UInt64 = 2_000
}

/// A pending operation on `/ws`: its connection, and the request id for its answer.
struct SocketQuestion {
    let connection: UInt32
    let session: UInt32
    let id: [UInt8]
}
