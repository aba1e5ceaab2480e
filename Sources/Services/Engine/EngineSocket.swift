internal import Glibc
internal import Machine
import Safety

/// A non-blocking TCP connection with input and output buffers.
///
/// It is safe because it owns the buffer that it reads into, and lends its input only as a span.
@safe final class EngineSocket {
    enum Progress: Equatable {
        case inProgress
        case closed(reason: String)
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

    private let readBuffer = UnsafeMutableRawPointer.allocate(byteCount: readBytes, alignment: 16)

    init(to address: SocketAddress) throws(SystemError) {
        fd = try address.startConnecting()
    }

    deinit {
        close(fd)
        unsafe readBuffer.deallocate()
    }

    private var tls: EngineTLS?
    /// The next step of TLS needs something from the other side.
    private var waitsForPeer = false

    var waitsToSend: Bool { !isConnected || (outputStart < output.count && !waitsForPeer) }
    var outputBytes: Int { output.count - outputStart }

    /// Does all I/O that is possible without blocking.
    func performIO(canRead: Bool, canWrite: Bool) -> Progress {
        if !isConnected {
            guard canWrite || canRead else { return .inProgress }
            let code = SocketOption.takeError(of: fd)
            guard code == 0 else { return .closed(reason: SystemError.message(for: code)) }
            isConnected = true
        }
        let progress = canRead ? receive() : .inProgress
        return progress == .inProgress ? flushOutput() : progress
    }

    /// Starts TLS on the connection. False: there is no memory for it.
    func startTLS(host: String) -> Bool {
        tls = EngineTLS(fd, host: host)
        return tls != nil
    }

    func flushOutput() -> Progress {
        guard isConnected else { return .inProgress }
        if let tls { return flushOutput(through: tls) }
        while outputStart < output.count {
            let count = unsafe output.withUnsafeBytes { bytes in
                unsafe Glibc.send(
                    fd, bytes.baseAddress.unsafelyUnwrapped + outputStart,
                    bytes.count - outputStart, Int32(MSG_NOSIGNAL))
            }
            if count < 0 {
                if errno == EINTR { continue }
                if errno == EAGAIN { return .inProgress }
                return .closed(reason: SystemError.message(for: errno))
            }
            outputStart += count
        }
        clearOutput()
        return .inProgress
    }

    private func flushOutput(through tls: EngineTLS) -> Progress {
        while outputStart < output.count {
            let outcome = unsafe output.withUnsafeBytes { bytes in
                unsafe tls.write(
                    bytes.baseAddress.unsafelyUnwrapped + outputStart,
                    count: bytes.count - outputStart)
            }
            switch outcome {
            case .moved(let count): outputStart += count
            case .waits(let toRead):
                waitsForPeer = toRead
                return .inProgress
            case .closed(let reason): return .closed(reason: reason)
            }
        }
        clearOutput()
        return .inProgress
    }

    private func clearOutput() {
        outputStart = 0
        // Free the buffer if a large message has made it grow.
        output.removeAll(keepingCapacity: output.capacity <= 1 << 20)
    }

    private func receive() -> Progress {
        compactInput()
        if let tls { return receive(through: tls) }
        var count = 0
        repeat {
            count = unsafe recv(fd, readBuffer, Self.readBytes, 0)
        } while count < 0 && errno == EINTR
        if count == 0 { return .closed(reason: "NATS closed the connection") }
        if count < 0 {
            return errno == EAGAIN ? .inProgress : .closed(reason: SystemError.message(for: errno))
        }
        unsafe input.append(contentsOf: UnsafeRawBufferPointer(start: readBuffer, count: count))
        return .inProgress
    }

    /// Reads all available data: bytes that TLS has already decrypted do not make the socket
    /// readable again.
    private func receive(through tls: EngineTLS) -> Progress {
        waitsForPeer = false
        while true {
            switch unsafe tls.read(into: readBuffer, count: Self.readBytes) {
            case .moved(let count):
                unsafe input.append(
                    contentsOf: UnsafeRawBufferPointer(start: readBuffer, count: count))
            case .waits: return .inProgress
            case .closed(let reason): return .closed(reason: reason)
            }
        }
    }

    private func compactInput() {
        guard inputStart > 0 else { return }
        input.removeFirst(inputStart)
        inputStart = 0
    }

    // MARK: What was received

    /// Passes the unread bytes to `body`. They are valid only during that call.
    func withUnreadBytes<Result>(_ body: (RawSpan) -> Result) -> Result {
        let received = input
        return body(received.bytes.extracting(droppingFirst: inputStart))
    }

    func text(in range: Range<Int>) -> String {
        String(
            decoding: input[(inputStart + range.lowerBound)..<(inputStart + range.upperBound)],
            as: UTF8.self)
    }

    func bytes(in range: Range<Int>) -> [UInt8] {
        Array(input[(inputStart + range.lowerBound)..<(inputStart + range.upperBound)])
    }

    func consume(_ count: Int) { inputStart += count }
}
