import Cluster
import Engine
import Glibc
import Machine
import Options

/// Sends sealed requests to a member's own port, which works without an engine. The calls block.
struct MemberPort {
    let member: Address
    let keys: ClusterKeys
    /// The longest wait for an answer.
    var timeoutMs = 30_000

    private static let answerBytesMax = 2 << 20

    /// Sends a request and returns the member's answer, which is encrypted for `purpose` and for
    /// this call. nil: no valid answer came.
    func ask(_ question: String, answeredFor purpose: String) -> [UInt8]? {
        ask(question, saying: [], answeredFor: purpose)?.answer
    }

    /// `text` follows the nonce. `local` is this end of the connection.
    func ask(
        _ question: String, saying text: [UInt8], answeredFor purpose: String
    ) -> (answer: [UInt8], local: SocketAddress?)? {
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let body = JoinMessages.body(keys.seal(nonce + text, for: question))
        guard case .success(let reply, let local) = post(body),
            let sealed = JoinMessages.sealed(in: reply),
            let answer = keys.open(sealed, for: JoinMessages.purpose(purpose, nonce)),
            answer.first == Batch.format
        else { return nil }
        return (Array(answer.dropFirst()), local)
    }

    // MARK: HTTP

    enum Posted {
        case success(body: [UInt8], local: SocketAddress?)
        case failed(JoinAnswer)

        var failure: JoinAnswer {
            if case .failed(let answer) = self { return answer }
            return .wait("no answer")
        }
    }

    func post(_ body: [UInt8], to path: String = "/cluster/join") -> Posted {
        let address: SocketAddress
        do throws(SystemError) {
            address = try SocketAddress.resolve(host: member.host, port: member.port)
        } catch {
            return .failed(.wait("\(error)"))
        }
        let fd = address.connect(timeoutMs: min(3000, timeoutMs), answerMs: timeoutMs)
        guard fd >= 0 else { return .failed(.wait("nobody answers at \(member)")) }
        defer { close(fd) }
        let local = SocketAddress.local(of: fd)
        let head =
            "POST \(path) HTTP/1.1\r\nHost: \(member)\r\nContent-Type: application/json\r\n"
            + "Content-Length: \(body.count)\r\nConnection: close\r\n\r\n"
        let request = Array(head.utf8) + body
        var sent = 0
        while sent < request.count {
            let count = unsafe request[sent...].withUnsafeBytes {
                unsafe send(fd, $0.baseAddress, $0.count, Int32(MSG_NOSIGNAL))
            }
            guard count > 0 else { return .failed(.wait("the connection broke")) }
            sent += count
        }
        var reply: [UInt8] = []
        var piece = [UInt8](repeating: 0, count: 16 * 1024)
        while reply.count < Self.answerBytesMax {
            let count = unsafe piece.withUnsafeMutableBytes {
                unsafe recv(fd, $0.baseAddress, $0.count, 0)
            }
            guard count > 0 else { break }
            reply += piece[..<count]
        }
        return read(reply, local)
    }

    private func read(_ reply: [UInt8], _ local: SocketAddress?) -> Posted {
        let end = Array("\r\n\r\n".utf8)
        guard reply.count > 12,
            let place = reply.indices.dropLast(3).first(where: {
                reply[$0] == 13 && reply[$0..<$0 + 4].elementsEqual(end)
            })
        else { return .failed(.wait("no answer from \(member)")) }
        let status = String(decoding: reply[9..<12], as: UTF8.self)
        let body = Array(reply[(place + 4)...])
        if status == "200" { return .success(body: body, local: local) }
        let text = String(decoding: body.prefix(300), as: UTF8.self)
        return .failed(
            status == "503" ? .wait("\(member) is not ready") : .refused("\(member) says \(text)"))
    }
}

extension SocketAddress {
    /// A connected socket with time limits for sending and for answers; -1: nobody answers.
    func connect(timeoutMs: Int, answerMs: Int) -> Int32 {
        let fd = openStream()
        guard fd >= 0 else { return -1 }
        var time = timeval(tv_sec: timeoutMs / 1000, tv_usec: 0)
        let size = socklen_t(MemoryLayout<timeval>.size)
        unsafe setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &time, size)
        time.tv_sec = answerMs / 1000
        unsafe setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &time, size)
        if connectStream(fd) { return fd }
        close(fd)
        return -1
    }
}
