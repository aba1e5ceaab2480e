import Cluster
import Engine
import Glibc
import Machine
import Options

/// The joining node's side of the handshake, which runs before the node serves clients.
struct Joining {
    let member: Address
    let rules: [String]
    let keys: ClusterKeys
    let directory: String
    let log: Log

    /// How long the member may be away, or its cluster without a leader.
    private static let patienceMs: UInt64 = 60_000
    private static let pauseMs: useconds_t = 300_000
    private static let answerBytesMax = 1 << 20

    /// Joins the cluster and saves its details. `describe` returns this node's advertised details.
    /// Its address may be the local address of the connection to the member.
    func join(
        _ describe: (SocketAddress?) -> Membership.Member
    ) throws(SystemError) -> ClusterFile {
        let endMs = Clock.monotonicMs() + Self.patienceMs
        var why = ""
        while Clock.monotonicMs() < endMs {
            let reason: String
            switch ask(describe) {
            case .joined(var file):
                file.rules = rules
                try file.write(directory)
                return file
            case .refused(let text): throw SystemError("join \(member)", EACCES, hint: text)
            case .wait(let text): reason = text
            }
            if reason != why { log.info("joining", ("member", "\(member)"), ("waits", reason)) }
            why = reason
            usleep(Self.pauseMs)
        }
        throw SystemError("join \(member)", ETIMEDOUT, hint: why)
    }

    private func ask(_ describe: (SocketAddress?) -> Membership.Member) -> JoinAnswer {
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let first = post(JoinMessages.hello(nonce, keys))
        guard case .success(let reply, let local) = first else { return first.failure }
        guard let sealed = JoinMessages.sealed(in: reply),
            let theirs = keys.open(sealed, for: JoinMessages.purpose("hello", nonce))
        else { return .refused("CLUSTER_SECRET is another one there") }
        let answered = Array(theirs.dropFirst())
        let request = JoinRequest(
            describe(local), rules: rules, nonce: answered, nowMs: Int64(Clock.wallMs()))
        let second = post(JoinMessages.body(keys.seal(request.packed, for: "join request")))
        guard case .success(let answer, _) = second else { return second.failure }
        guard let sealed = JoinMessages.sealed(in: answer),
            let text = keys.open(sealed, for: JoinMessages.purpose("answer", answered)),
            let answer = JoinAnswer(packed: text)
        else { return .refused("the member speaks another version: update one of the two") }
        return answer
    }

    /// A question among members, which is sealed and sent like the handshake.
    func hasHealthyEngine(clusterID: String) -> Bool {
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let question = JoinMessages.body(keys.seal(nonce, for: "engine health"))
        guard case .success(let reply, _) = post(question),
            let sealed = JoinMessages.sealed(in: reply)
        else { return false }
        return keys.open(sealed, for: JoinMessages.purpose("health \(clusterID)", nonce))
            == [Batch.format, 1]
    }

    // MARK: HTTP

    private enum Posted {
        case success(body: [UInt8], local: SocketAddress?)
        case failed(JoinAnswer)

        var failure: JoinAnswer {
            if case .failed(let answer) = self { return answer }
            return .wait("no answer")
        }
    }

    private func post(_ body: [UInt8]) -> Posted {
        let address: SocketAddress
        do throws(SystemError) {
            address = try SocketAddress.resolve(host: member.host, port: member.port)
        } catch {
            return .failed(.wait("\(error)"))
        }
        let fd = address.connect(timeoutMs: 3000)
        guard fd >= 0 else { return .failed(.wait("nobody answers at \(member)")) }
        defer { close(fd) }
        let local = SocketAddress.local(of: fd)
        let head =
            "POST /cluster/join HTTP/1.1\r\nHost: \(member)\r\nContent-Type: application/json\r\n"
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
    /// A connected socket whose calls take at most `timeoutMs`; -1: nobody answers.
    fileprivate func connect(timeoutMs: Int) -> Int32 {
        let fd = openStream()
        guard fd >= 0 else { return -1 }
        var time = timeval(tv_sec: timeoutMs / 1000, tv_usec: 0)
        let size = socklen_t(MemoryLayout<timeval>.size)
        unsafe setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &time, size)
        time.tv_sec = 30
        unsafe setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &time, size)
        if connectStream(fd) { return fd }
        close(fd)
        return -1
    }
}
