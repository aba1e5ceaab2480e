import Cluster
import Keyspace
import Machine
import Monitoring
import Options
import RedisCommands
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// CLUSTER and REPLICAOF.
enum ClusterCommand {
    private static var joinsAtStartError: StaticString {
        "ERR A node joins a cluster when it starts: needletail LISTEN JOIN"
    }

    /// A running node neither joins nor leaves a cluster, so the error gives the command that does.
    static func handleReplicaOf(
        _ arguments: RESPArguments, isAlone: Bool, _ node: borrowing NodeState,
        into out: inout RESPWriter
    ) {
        let advice: String
        if arguments[1].equalsOption("no"), arguments[2].equalsOption("one") {
            if isAlone { return out.writeOK() }
            advice =
                "A running node cannot leave its cluster. Stop it, and send to another node: "
                + "CLUSTER FORGET \(node.info.nodeID)"
        } else {
            let host = String(decoding: arguments[1])
            guard let port = UInt16(String(decoding: arguments[2])) else {
                return out.writeError("ERR Invalid master port")
            }
            guard let member = Address("\(Address(host: host, port: port))") else {
                return out.writeError(joinsAtStartError)
            }
            let listen = node.options.current.listen
            advice =
                "A node joins a cluster when it starts. Stop this one, set the cluster's "
                + "CLUSTER_SECRET, and run: needletail \(listen) \(member) --dir EMPTY_DIRECTORY"
        }
        out.writeError("ERR ", advice)
    }

    private enum Removal {
        case refuse(String)
        case forget(Origin, isForced: Bool)
        case reform(without: [Origin])
    }

    /// Decides on `CLUSTER FORGET id [FORCE]`. `node` has that id.
    private static func removal(
        of node: ClusterView.Node?, _ arguments: RESPArguments, view: ClusterView?, log: Logger
    ) -> Removal {
        let isForced = arguments.count == 4 && arguments[3].equalsOption("force")
        guard isForced || arguments.count == 3 else { return .refuse("\(RedisError.syntax)") }
        guard let node else { return .refuse("ERR Unknown node") }
        if node.isMe { return .refuse("ERR I tried hard but I can't forget myself...") }
        if node.isAlive {
            return .refuse("ERR That node is alive: stop it first")
        }
        let nodes = view?.nodes ?? []
        let aliveCount = nodes.count(where: \.isAlive)
        // At most five engines keep the strong log, so three dead members may be its majority.
        let isLogLost = nodes.count - aliveCount >= 3 && view?.isLogStalled == true
        let needsAll = view?.needsAllMembers == true
        let hasMajority = 2 * aliveCount > nodes.count && !isLogLost && !needsAll
        let gone = hasMajority ? [node.origin] : nodes.filter { !$0.isAlive }.map(\.origin)
        let loss = (view?.copies ?? CopyCount()).loss(without: Set(gone))
        if let lost = loss.text, isForced {
            log.warn("last copies given up", ("of", lost))
        } else if let lost = loss.text {
            let (who, whom) =
                gone.count == 1 ? ("That node", "it") : ("The unreachable nodes", "them")
            return .refuse(
                "ERR \(who) may have the last copy of \(lost): start \(whom), or add FORCE to accept the loss"
            )
        } else if !isForced, !loss.isCounted {
            return .refuse(
                "TRYAGAIN The other nodes are still counting their files: try again, or add FORCE"
            )
        }
        if hasMajority { return .forget(node.origin, isForced: isForced) }
        if isForced { return .reform(without: gone) }
        return .refuse(
            needsAll
                ? "CLUSTERDOWN The data of NATS is damaged, so an unreachable node may have the last copy of a write: start all nodes, or add FORCE if the unreachable ones are gone for good"
                : "CLUSTERDOWN FORGET needs a majority of the nodes: add FORCE if all unreachable nodes are gone for good"
        )
    }

    static func handleClusterCommand(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let row = out.requireSubcommand(of: .cluster, arguments) else { return }
        let id = Shard.redisClusterID(of: shard.nodeState.info.nodeID)
        let nodes = shard.clusterNodes
        switch row.name {
        case "reshard" where nodes.count > 1:
            let node =
                arguments.count == 4 ? unsafe shard.member(named: arguments[2].unsafeBuffer) : nil
            handleClusterReshard(
                arguments, node: node, of: nodes, map: shard.store.mapView,
                through: shard.peers.exchange, into: &out)
        case "meet", "reshard": out.writeError(joinsAtStartError)
        case "forget":
            let node =
                arguments.count > 2 ? unsafe shard.member(named: arguments[2].unsafeBuffer) : nil
            let view = shard.peers.exchange.view.withLock { $0 }
            switch removal(of: node, arguments, view: view, log: shard.log) {
            case .refuse(let error): return out.writeError("", error)
            case .forget(let origin, let isForced): shard.forgetNode(origin, isForced: isForced)
            case .reform(let gone): shard.reformCluster(without: gone)
            }
            out.writeOK()
        case "audit":
            if nodes.count < 2 {
                return out.writeError("ERR This node runs alone: it has nothing to compare")
            }
            shard.startReplicaAudit()
            out.writeSimpleString("OK")
        case "keyslot": out.writeInteger(Int(Slot.forKey(arguments[2])))
        case "myid": out.writeBulk(id)
        case "info":
            let size = Redirects.masters(on: &shard).count { !$0.slots.isEmpty }
            let epoch = Redirects.isEnabled(on: shard) ? shard.store.mapView?.map.number ?? 1 : 1
            out.writeVerbatim(
                "txt",
                "cluster_state:ok\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:16384\r\n"
                    + "cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:\(max(1, nodes.count))\r\n"
                    + "cluster_size:\(size)\r\ncluster_current_epoch:\(epoch)\r\n"
                    + "cluster_my_epoch:\(epoch)\r\n")
        case "nodes": out.writeVerbatim("txt", clusterNodesText(on: &shard))
        case "slots": writeSlots(of: Redirects.masters(on: &shard), into: &out)
        case "shards":
            writeShards(
                of: Redirects.masters(on: &shard), position: Int64(shard.store.keyspace.position),
                into: &out)
        case "countkeysinslot":
            guard let slot = out.requireInteger(arguments[2]) else { return }
            guard slot >= 0, slot < Int64(Slot.count) else {
                return out.writeError("ERR Invalid slot")
            }
            out.writeError("ERR Keys are not counted by slot")
        default: out.writeHelp(for: .cluster)
        }
    }

    private static func writeSlots(of masters: [Master], into out: inout RESPWriter) {
        let ranges = masters.flatMap { master in master.slots.map { ($0, master) } }
        out.beginArray(ranges.count)
        for (slots, master) in ranges.sorted(by: { $0.0.lowerBound < $1.0.lowerBound }) {
            out.beginArray(3)
            out.writeInteger(slots.lowerBound)
            out.writeInteger(slots.upperBound)
            out.beginArray(4)
            out.writeBulk(master.address.host)
            out.writeInteger(master.address.port)
            out.writeBulk(master.id)
            out.beginArray(0)
        }
    }

    private static func writeShards(
        of masters: [Master], position: Int64, into out: inout RESPWriter
    ) {
        out.beginArray(masters.count)
        for master in masters {
            out.beginMap(2)
            out.writeBulk("slots")
            out.beginArray(2 * master.slots.count)
            for slots in master.slots {
                out.writeInteger(slots.lowerBound)
                out.writeInteger(slots.upperBound)
            }
            out.writeBulk("nodes")
            out.beginArray(1)
            out.beginMap(7)
            out.writeBulk("id")
            out.writeBulk(master.id)
            out.writeBulk("port")
            out.writeInteger(master.address.port)
            out.writeBulk("ip")
            out.writeBulk(master.address.host)
            out.writeBulk("endpoint")
            out.writeBulk(master.address.host)
            out.writeBulk("role")
            out.writeBulk("master")
            out.writeBulk("replication-offset")
            out.writeInteger(position)
            out.writeBulk("health")
            out.writeBulk(master.isAlive ? "online" : "failed" as String)
        }
    }

    private static func clusterNodesText(on shard: inout Shard) -> String {
        if Redirects.isEnabled(on: shard), let epoch = shard.store.mapView?.map.number {
            return Redirects.masters(on: &shard).map { $0.clusterNodesLine(epoch: epoch) }.joined()
        }
        let address = ClusterAddress(shard.nodeState.info.address)
        let id = Shard.redisClusterID(of: shard.nodeState.info.nodeID)
        var text =
            "\(id) \(address.host):\(address.port)@\(address.port) myself,master - 0 0 1 "
            + "connected 0-16383\n"
        // Every node has all slots. This node reports itself as the master, for clients that
        // expect one master per slot.
        for node in shard.clusterNodes where !node.isMe {
            let other = ClusterAddress(node.address)
            text +=
                "\(Shard.redisClusterID(of: node.nodeID)) \(other.host):\(other.port)@\(other.port) "
            text += "slave\(node.isAlive ? "" : ",fail") \(id) 0 \(node.lastSeenMs) 1 "
            text += node.isAlive ? "connected\n" : "disconnected\n"
        }
        return text
    }

    static var topologyChannel: StaticString { "__cluster__:topology" }

    /// Sends the new map to this shard's subscribers, as CLUSTER NODES shows it.
    static func publishTopology(on shard: inout Shard) {
        let text = Array(clusterNodesText(on: &shard).utf8)
        PubSub.deliver(text.bytes, to: topologyChannel.bytes, on: &shard)
    }

    private static var weightMax: Double { 100 }

    /// `CLUSTER RESHARD [id weight]`.
    private static func handleClusterReshard(
        _ arguments: RESPArguments, node: ClusterView.Node?, of nodes: [ClusterView.Node],
        map mapView: MapView?, through exchange: ClusterExchange, into out: inout RESPWriter
    ) {
        guard arguments.count == 2 || arguments.count == 4 else {
            return out.writeError(RedisError.syntax)
        }
        var weights: [Origin: Int] = [:]
        if arguments.count == 4 {
            guard let node else { return out.writeError("ERR Unknown node") }
            guard let weight = Double(String(decoding: arguments[3])),
                weight == 0 || (0.01...weightMax).contains(weight)
            else {
                return out.writeError(
                    "ERR The weight must be 0, or from 0.01 to 100. The default is 1")
            }
            guard let map = mapView?.map else {
                return out.writeError(
                    "ERR Every node holds every record: add nodes, or lower replicas")
            }
            let left = nodes.count {
                $0.isAlive && $0.origin != node.origin && map.weight(of: $0.origin) > 0
            }
            if weight == 0, left < map.replicas {
                return out.writeError(
                    "ERR ",
                    "\(map.replicas) replicas need as many live nodes with a weight above 0, and "
                        + "only \(left) would be left: add a node, or lower replicas")
            }
            weights[node.origin] = Int((weight * Double(Placement.defaultWeight)).rounded())
        }
        guard 2 * nodes.count(where: \.isAlive) > nodes.count else {
            return out.writeError(
                "CLUSTERDOWN Moving groups needs a majority of the nodes")
        }
        if mapView != nil { exchange.sendToThread(.reshard(weights)) }
        out.writeOK()
    }
}

/// The node's address as host and port, for the replies to CLUSTER.
struct ClusterAddress {
    let host: String
    let port: Int

    init(_ text: String) {
        let parts = text.split(separator: ":", omittingEmptySubsequences: false)
        port = Int(parts.last ?? "") ?? 0
        host = parts.dropLast().joined(separator: ":")
    }
}
