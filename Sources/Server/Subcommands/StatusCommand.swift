import Glibc
import HTTPAPI
public import Options
import Replication

/// `needletail status`: says whether a running node is well.
public enum StatusCommand {
    private static let silenceMsMax = 5000
    /// Far more than the metrics of 256 shards.
    private static let replyBytesMax = 256 << 10

    public static func run(_ url: NodeURL) -> Int32 {
        signal(SIGPIPE, SIG_IGN)
        let node = NodeClient(url, silenceMsMax: silenceMsMax)
        do throws(NodeClient.Failure) {
            var replies: [(code: Int, body: [UInt8])] = []
            for path in ["/ready", "/metrics", "/membership?detail=1"] {
                let (code, body) = try node.request("GET", path)
                replies.append((code, try body.read(replyBytesMax)))
            }
            if let status = NodeStatus(
                ready: replies[0].body, metrics: replies[1].body, membership: replies[2].body)
            {
                print(status.lines.joined(separator: "\n"))
                return status.isHealthy ? 0 : 1
            }
            let code = replies.first { $0.code != 200 }?.code ?? 200
            let advice =
                switch code {
                case 308: "use https://"
                case 404: "if the node has --operations, give that address"
                case 503: "the node may wait for its cluster, or be at its connection limit"
                default: "is this a node?"
                }
            printError("\(url.address) answers with \(code), and gives no status: \(advice)")
        } catch {
            printError("\(error)")
        }
        return 2
    }
}
