import Glibc
import Machine
import Options
import Subcommands
import TestClient

extension TestNode {
    /// Runs the real `needletail restore FILE URL` against this node, and returns its exit status.
    ///
    /// The command blocks, so it gets a thread. The test's thread passes each of its requests on, and
    /// calls `afterRequest` before the command gets the reply. So the two never run at the same time.
    public func restore(_ backup: [UInt8], afterRequest: () -> Void) throws -> Int32 {
        let home = try Home()
        defer { withExtendedLifetime(home) {} }
        let path = home.path + "/backup"
        try FileBytes.replace(path, with: backup)
        let address = try SocketAddress.resolve(host: "127.0.0.1", port: 0)
        let listener = address.makeSocket()
        defer { close(listener) }
        guard address.bind(listener), listen(listener, 1) == 0,
            let port = SocketAddress.local(of: listener)?.port
        else { throw SystemError("listen", errno) }
        let invocation = try Invocation.parse(["restore", path, "http://127.0.0.1:\(port)"]) {
            $0 == "JWT_SECRET" ? EmbeddedNode.signingKey : nil
        }
        guard case .restoreInto(_, let request) = invocation else { fatalError("\(invocation)") }
        let result = Guarded<Result<Int32, any Error>>(.success(-1))
        let command = try Thread.start(name: "restore") {
            let status = Result { try RestoreCommand.run(path, into: request) }
            result.withLock { $0 = status }
            // This ends the wait in `accept`.
            shutdown(listener, Int32(SHUT_RDWR))
        }
        while case let fd = accept(listener, nil, nil), fd >= 0 || errno == EINTR {
            if fd >= 0 { passOnRequest(from: fd, then: afterRequest) }
        }
        command.join()
        return try result.withLock { $0 }.get()
    }

    /// The request gets an admin's token that is valid on the test's clock.
    private func passOnRequest(from fd: Int32, then: () -> Void) {
        defer { close(fd) }
        var head: [UInt8] = []
        while !head.suffix(4).elementsEqual("\r\n\r\n".utf8), let byte = receive(1, from: fd).first
        {
            head.append(byte)
        }
        let words = String(decoding: head, as: UTF8.self).split { $0.isWhitespace }
        guard let lengthAt = words.firstIndex(of: "Content-Length:") else { return }
        let admin = connect(as: .admin)
        defer { admin.close() }
        admin.send(
            "\(words[0]) \(words[1])", bytes: receive(Int(words[lengthAt + 1])!, from: fd),
            headers: ["Content-Type": "application/octet-stream"])
        guard let reply = admin.awaitReply() else { return }
        then()
        _ = FileBytes.write(Array("HTTP/1.0 \(reply.status) \r\n\r\n".utf8) + reply.body, to: fd)
    }

    private func receive(_ count: Int, from fd: Int32) -> [UInt8] {
        guard count > 0 else { return [] }
        var bytes = [UInt8](repeating: 0, count: count)
        let received = recv(fd, &bytes, count, Int32(MSG_WAITALL))
        return Array(bytes.prefix(max(0, received)))
    }
}
