import NodeAccess
import Wire

/// Tracks the members of the server's cluster over a separate connection. If the server goes away,
/// the prompt fails over to another member.
final class Topology {
    struct Member: Equatable {
        var host: String
        var port: UInt16
    }

    /// The other live members of the cluster.
    private(set) var others: [Member] = []
    private var link: Link?
    private var parser = RESPReplyParser()

    /// Subscribes, and waits for no reply. `login` is the AUTH command, or empty.
    func subscribe(host: String, port: UInt16, tls: TLSOptions?, login: [String]) {
        others = []
        parser = RESPReplyParser()
        link = try? Link.open(host: host, port: port, tls: tls).get()
        let commands = [
            login, ["INFO", "server"], ["CLUSTER", "NODES"], ["SUBSCRIBE", "__cluster__:topology"],
        ]
        _ = link?.send(
            commands.filter { !$0.isEmpty }.flatMap {
                Session.encodeCommand($0.map { Array($0.utf8) })
            })
    }

    /// Applies the topology updates that have arrived.
    func applyUpdates() {
        while let link {
            switch parser.nextReply() {
            case .reply(.bulk(let info)) where info.first == UInt8(ascii: "#"):
                // Trust only Needletail. On another server any client could publish a fake topology
                // and receive our password on failover.
                let lines = info.split(separator: UInt8(ascii: "\n"))
                if !lines.contains(where: { $0.starts(with: "needletail_version:".utf8) }) {
                    self.link = nil
                }
            case .reply(.bulk(let map)): others = Self.parseOtherMembers(in: map)
            case .reply(.array(let parts)):
                if case .bulk(let map)? = parts.last { others = Self.parseOtherMembers(in: map) }
            case .reply(.error), .violation: self.link = nil
            case .reply: break
            case .needMore:
                guard case .bytes(let bytes) = link.receive(withinMs: 0) else { return }
                parser.feed(bytes)
            }
        }
    }

    /// Reads the text of CLUSTER NODES.
    static func parseOtherMembers(in map: [UInt8]) -> [Member] {
        String(decoding: map, as: UTF8.self).split(separator: "\n").compactMap { line in
            let fields = line.split(separator: " ")
            guard fields.count > 2, fields[2] == "slave" || fields[2] == "master" else {
                return nil
            }
            let address = fields[1].prefix { $0 != "@" }
            guard let colon = address.lastIndex(of: ":"),
                let port = UInt16(address[colon...].dropFirst())
            else { return nil }
            return Member(host: address[..<colon].filter { $0 != "[" && $0 != "]" }, port: port)
        }
    }
}
