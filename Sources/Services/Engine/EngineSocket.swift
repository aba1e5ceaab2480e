internal import Glibc
internal import Machine
import Safety

/// A non-blocking TCP connection with input and output buffers.
///
/// It is safe because it owns the room that it reads into, and lends its input only as a span.
@safe final class EngineSocket {
    enum Progress: Equatable {
        case goesOn
        case closed(why: String)
    }

    /// The size of one read.
    private static let readBytes = 64 << 10

    let fd: Int32
    private(set) var isConnected = false
    private(set) var input: [UInt8] = []
    /// The bytes before this index have been consumed.
    private var inputStart = 0
    var output: [UInt8] = []
    private var outputStart = 0

    private let room = UnsafeMutableRawPointer.allocate(byteCount: readBytes, alignment: 16)

    init(to address: SocketAddress) throws(SystemError) {
        fd = try address.startConnecting()
    }

    deinit {
        close(fd)
        unsafe room.deallocate()
    }

    private var tls: EngineTLS?
    /// The next step of TLS needs something from the other side.
    private var waitsForPeer = false

    var waitsToSend: Bool { !isConnected || (outputStart < output.count && !waitsForPeer) }
    var outputBytes: Int { output.count - outputStart }

    /// Does all I/O that is possible without blocking.
    func proceed(canRead: Bool, canWrite: Bool) -> Progress {
        if !isConnected {
            guard canWrite || canRead else { return .goesOn }
            let code = SocketOption.takeError(of: fd)
            guard code == 0 else { return .closed(why: SystemError.message(for: code)) }
            isConnected = true
        }
        let progress = canRead ? receive() : .goesOn
        return progress == .goesOn ? send() : progress
    }

    /// Starts TLS on the connection. False: there is no memory for it.
    func secure(host: String) -> Bool {
        tls = EngineTLS(fd, host: host)
        return tls != nil
    }

    func send() -> Progress {
        guard isConnected else { return .goesOn }
        if let tls { return send(through: tls) }
        while outputStart < output.count {
            let count = unsafe output.withUnsafeBytes { bytes in
                unsafe Glibc.send(
                    fd, bytes.baseAddress.unsafelyUnwrapped + outputStart,
                    bytes.count - outputStart, Int32(MSG_NOSIGNAL))
            }
            if count < 0 {
                if errno == EINTR { continue }
                if errno == EAGAIN { return .goesOn }
                return .closed(why: SystemError.message(for: errno))
            }
            outputStart += count
        }
        forgetOutput()
        return .goesOn
    }

    private func send(through tls: EngineTLS) -> Progress {
        while outputStart < output.count {
            let outcome = unsafe output.withUnsafeBytes { bytes in
                unsafe tls.write(
                    bytes.baseAddress.unsafelyUnwrapped + outputStart, bytes.count - outputStart)
            }
            switch outcome {
            case .moved(let count): outputStart += count
            case .waits(let toRead):
                waitsForPeer = toRead
                return .goesOn
            case .closed(let why): return .closed(why: why)
            }
        }
        forgetOutput()
        return .goesOn
    }

    private func forgetOutput() {
        outputStart = 0
        // Free the buffer if a large message has made it grow.
        output.removeAll(keepingCapacity: output.capacity <= 1 << 20)
    }

    private func receive() -> Progress {
        compact()
        if let tls { return receive(through: tls) }
        var count = 0
        repeat {
            count = unsafe recv(fd, room, Self.readBytes, 0)
        } while count < 0 && errno == EINTR
        if count == 0 { return .closed(why: "NATS closed the connection") }
        if count < 0 {
            return errno == EAGAIN ? .goesOn : .closed(why: SystemError.message(for: errno))
        }
        unsafe input.append(contentsOf: UnsafeRawBufferPointer(start: room, count: count))
        return .goesOn
    }

    /// Reads all available data: bytes that TLS has already decrypted do not make the socket
    /// readable again.
    private func receive(through tls: EngineTLS) -> Progress {
        waitsForPeer = false
        while true {
            switch unsafe tls.read(into: room, Self.readBytes) {
            case .moved(let count):
                unsafe input.append(
                    contentsOf: UnsafeRawBufferPointer(start: room, count: count))
            case .waits: return .goesOn
            case .closed(let why): return .closed(why: why)
            }
        }
    }

    private func compact() {
        guard inputStart > 0 else { return }
        input.removeFirst(inputStart)
        inputStart = 0
    }

    // MARK: What was received

    /// Passes the unread bytes to `body`. They are valid only during that call.
    func look<Result>(_ body: (RawSpan) -> Result) -> Result {
        let received = input
        return body(received.bytes.extracting(droppingFirst: inputStart))
    }

    func text(_ range: Range<Int>) -> String {
        String(
            decoding: input[(inputStart + range.lowerBound)..<(inputStart + range.upperBound)],
            as: UTF8.self)
    }

    func bytes(_ range: Range<Int>) -> [UInt8] {
        Array(input[(inputStart + range.lowerBound)..<(inputStart + range.upperBound)])
    }

    func use(_ count: Int) { inputStart += count }
}
