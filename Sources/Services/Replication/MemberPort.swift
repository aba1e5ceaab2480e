import Cluster
import Engine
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
        guard
            case .success(let answer, let local) = call(
                question, saying: text, answeredFor: purpose)
        else { return nil }
        return (answer, local)
    }

    /// As `ask`, with the reason of a failure.
    func call(_ question: String, saying text: [UInt8], answeredFor purpose: String) -> Posted {
        let nonce = Randomness.bytes(JoinMessages.nonceBytes)
        let posted = post(JoinMessages.body(keys.seal(nonce + text, for: question)))
        guard case .success(let reply, let local) = posted else { return posted }
        guard let sealed = JoinMessages.sealed(in: reply),
            let answer = keys.open(sealed, for: JoinMessages.purpose(purpose, nonce)),
            answer.first == Batch.format
        else { return .failed(.refused("\(member) has not proved CLUSTER_SECRET")) }
        return .success(body: Array(answer.dropFirst()), local: local)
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
        let client = NodeClient(member: member, silenceMsMax: timeoutMs)
        do throws(NodeClient.Failure) {
            let (status, reply) = try client.request(
                "POST", path, token: nil, type: "application/json", bytes: body.count
            ) { _ in body }
            if status == 503 { return .failed(.wait("\(member) is not ready")) }
            guard status == 200 else {
                return .failed(.refused("\(member) says \(try reply.text().prefix(300))"))
            }
            var answer: [UInt8] = []
            while answer.count < Self.answerBytesMax,
                case let piece = try reply.read(16 << 10), !piece.isEmpty
            {
                answer += piece
            }
            return .success(body: answer, local: reply.localAddress)
        } catch {
            return .failed(.wait(error.description))
        }
    }
}
