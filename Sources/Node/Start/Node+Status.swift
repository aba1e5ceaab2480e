import Glibc
import HTTPAPI
public import Options
import Replication

extension Node {
    private static let statusSilenceMsMax = 5000
    /// Far more than the metrics of 256 shards.
    private static let statusBytesMax = 256 << 10

    /// `needletail status`. The result is the process's exit status.
    public static func printStatus(of address: Address, isSecure: Bool) -> Int32 {
        signal(SIGPIPE, SIG_IGN)
        let node = NodeClient(address, isSecure: isSecure, silenceMsMax: statusSilenceMsMax)
        do throws(NodeClient.Failure) {
            var answers: [(code: Int, body: [UInt8])] = []
            for path in ["/ready", "/metrics", "/membership?detail=1"] {
                let (code, body) = try node.request("GET", path)
                answers.append((code, try body.read(statusBytesMax)))
            }
            if let status = NodeStatus(
                ready: answers[0].body, metrics: answers[1].body, membership: answers[2].body)
            {
                print(status.lines.joined(separator: "\n"))
                return status.isWell ? 0 : 1
            }
            let code = answers.first { $0.code != 200 }?.code ?? 200
            let advice =
                switch code {
                case 308: "use https://"
                case 404: "if the node has --operations, give that address"
                case 503: "the node may have no connection left"
                default: "is this a node?"
                }
            complain("\(address) answers with \(code), and gives no status: \(advice)")
        } catch {
            complain("\(error)")
        }
        return 2
    }
}
