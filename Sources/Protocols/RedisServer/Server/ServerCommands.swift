import Cluster
import Glibc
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

/// Commands about the server: its state, its configuration, its cluster.
enum ServerCommands {
    static func serverCommand(
        _ facts: CommandFacts, _ words: RESPWords, into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch facts.command {
        case .info:
            InfoCommand.info(words, DatabaseMetrics.all(in: &shard.store), into: &out, on: &shard)
        case .config: ConfigCommand.config(words, into: &out, on: &shard)
        case .cluster: cluster(words, into: &out, on: &shard)
        case .time:
            var now = timespec()
            unsafe clock_gettime(CLOCK_REALTIME, &now)
            out.array(2)
            out.bulk(decimal: Int64(now.tv_sec))
            out.bulk(decimal: Int64(now.tv_nsec / 1000))
        case .role:
            out.array(3)
            out.bulk("master")
            out.integer(Int64(shard.store.keyspace.position))
            out.array(0)
        case .wait:
            guard out.requireInteger(words[1]) != nil else { return }
            guard let timeout = RESPNumber.integer(words[2]) else {
                return out.error("ERR timeout is not an integer or out of range")
            }
            guard timeout >= 0 else { return out.error("ERR timeout is negative") }
            // A single node has no replicas, and inside MULTI a cluster member cannot wait for its
            // replicas.
            out.integer(0)
        case .bgsave, .lastsave, .bgrewriteaof:
            SaveCommands.saveCommand(facts, words, into: &out, on: &shard)
        case .replicaof, .slaveof: replicaOf(words, into: &out, on: &shard)
        default: invariantBroken("not a command about the server")
        }
    }

    // MARK: CLUSTER

    private static var joinsAtStart: StaticString {
        "ERR A node joins a cluster when it starts: needletail LISTEN MEMBER"
    }

    /// A running node neither joins nor leaves a cluster, so the error gives the command that does.
    private static func replicaOf(
        _ words: RESPWords, into out: inout RESPWriter, on shard: inout Shard
    ) {
        let facts = shard.nodeState.facts
        let advice: String
        if words[1].isOption("no"), words[2].isOption("one") {
            guard shard.clusterNodes.count > 1 else { return out.ok() }
            advice =
                "A running node cannot leave its cluster. Stop it, and send to another node: "
                + "CLUSTER FORGET \(facts.nodeID)"
        } else {
            let host = String(decoding: words[1])
            guard let port = UInt16(String(decoding: words[2])) else {
                return out.error("ERR Invalid master port")
            }
            guard let member = Address("\(Address(host: host, port: port))") else {
                return out.error(joinsAtStart)
            }
            let listen = shard.nodeState.options.current.listen
            advice =
                "A node joins a cluster when it starts. Stop this one, set the cluster's "
                + "CLUSTER_SECRET, and run: needletail \(listen) \(member) --dir EMPTY_DIRECTORY"
        }
        out.error("ERR ", advice)
    }

    private static func forget(
        _ words: RESPWords, into out: inout RESPWriter, on shard: inout Shard
    ) {
        let isForced = words.count == 4 && words[3].isOption("force")
        guard isForced || words.count == 3 else { return out.error(RedisError.syntax) }
        let nodes = shard.clusterNodes
        guard let node = unsafe shard.member(named: words[2].unsafeBuffer) else {
            return out.error("ERR Unknown node")
        }
        if node.isMe { return out.error("ERR I tried hard but I can't forget myself...") }
        if node.isAlive {
            return out.error("ERR That node is alive: stop it first")
        }
        let aliveCount = nodes.count(where: \.isAlive)
        // At most five engines keep the strong log, so three dead members may be its majority.
        let isLogLost = nodes.count - aliveCount >= 3 && shard.isStrongLogStalled
        let needsAll = shard.peers.exchange.view.withLock { $0?.needsAllMembers == true }
        let hasMajority = 2 * aliveCount > nodes.count && !isLogLost && !needsAll
        let gone = hasMajority ? [node.origin] : nodes.filter { !$0.isAlive }.map(\.origin)
        let loss = Self.loss(without: gone, on: &shard)
        if let lost = loss.text, isForced {
            shard.log.warn("last copies given up", ("of", lost))
        } else if let lost = loss.text {
            let (who, whom) =
                gone.count == 1 ? ("That node", "it") : ("The unreachable nodes", "them")
            return out.error(
                "ERR ",
                "\(who) may have the last copy of \(lost): start \(whom), or add FORCE to accept the loss"
            )
        } else if !isForced, !loss.isCounted {
            return out.error(
                "TRYAGAIN The other nodes are still counting their files. Version 1.0.0 cannot: update it, or add FORCE"
            )
        }
        if hasMajority {
            shard.forgetNode(node.origin, isForced: isForced)
        } else if !isForced, needsAll {
            return out.error(
                "CLUSTERDOWN The data of NATS is damaged, so an unreachable node may have the last copy of a write: start all nodes, or add FORCE if the unreachable ones are gone for good"
            )
        } else if !isForced {
            return out.error(
                "CLUSTERDOWN FORGET needs a majority of the nodes: add FORCE if all unreachable nodes are gone for good"
            )
        } else {
            shard.regroup(without: gone)
        }
        out.simple("OK")
    }

    private static func cluster(
        _ words: RESPWords, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let row = out.subcommand(of: .cluster, words) else { return }
        let id = Shard.clusterID(shard.nodeState.facts.nodeID)
        let nodes = shard.clusterNodes
        switch row.name {
        case "reshard" where nodes.count > 1: reshard(words, into: &out, on: &shard)
        case "meet", "reshard": out.error(joinsAtStart)
        case "forget": forget(words, into: &out, on: &shard)
        case "audit":
            if nodes.count < 2 {
                return out.error("ERR This node runs alone: it has nothing to compare")
            }
            shard.beginAudit()
            out.simple("OK")
        case "keyslot": out.integer(Int(Slot.of(words[2])))
        case "myid": out.bulk(id)
        case "info":
            let size = Redirects.masters(on: &shard).count { !$0.slots.isEmpty }
            let epoch = Redirects.redirects(on: shard) ? shard.store.mapView?.map.number ?? 1 : 1
            out.verbatim(
                "txt",
                "cluster_state:ok\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:16384\r\n"
                    + "cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:\(max(1, nodes.count))\r\n"
                    + "cluster_size:\(size)\r\ncluster_current_epoch:\(epoch)\r\n"
                    + "cluster_my_epoch:\(epoch)\r\n")
        case "nodes": out.verbatim("txt", nodesText(on: &shard))
        case "slots": writeSlots(of: Redirects.masters(on: &shard), into: &out)
        case "shards": writeShards(of: Redirects.masters(on: &shard), into: &out, on: shard)
        case "countkeysinslot":
            guard let slot = out.requireInteger(words[2]) else { return }
            guard slot >= 0, slot < Int64(Slot.count) else { return out.error("ERR Invalid slot") }
            out.error("ERR Keys are not counted by slot")
        default: out.help(.cluster)
        }
    }

    private static func writeSlots(of masters: [Master], into out: inout RESPWriter) {
        let ranges = masters.flatMap { master in master.slots.map { ($0, master) } }
        out.array(ranges.count)
        for (slots, master) in ranges.sorted(by: { $0.0.lowerBound < $1.0.lowerBound }) {
            out.array(3)
            out.integer(slots.lowerBound)
            out.integer(slots.upperBound)
            out.array(4)
            out.bulk(master.address.host)
            out.integer(master.address.port)
            out.bulk(master.id)
            out.array(0)
        }
    }

    private static func writeShards(
        of masters: [Master], into out: inout RESPWriter, on shard: borrowing Shard
    ) {
        out.array(masters.count)
        for master in masters {
            out.map(2)
            out.bulk("slots")
            out.array(2 * master.slots.count)
            for slots in master.slots {
                out.integer(slots.lowerBound)
                out.integer(slots.upperBound)
            }
            out.bulk("nodes")
            out.array(1)
            out.map(7)
            out.bulk("id")
            out.bulk(master.id)
            out.bulk("port")
            out.integer(master.address.port)
            out.bulk("ip")
            out.bulk(master.address.host)
            out.bulk("endpoint")
            out.bulk(master.address.host)
            out.bulk("role")
            out.bulk("master")
            out.bulk("replication-offset")
            out.integer(Int64(shard.store.keyspace.position))
            out.bulk("health")
            out.bulk(master.isAlive ? "online" : "failed" as String)
        }
    }

    private static func nodesText(on shard: inout Shard) -> String {
        if Redirects.redirects(on: shard), let epoch = shard.store.mapView?.map.number {
            return Redirects.masters(on: &shard).map { $0.line(epoch: epoch) }.joined()
        }
        let address = ClusterAddress(shard.nodeState.facts.address)
        let id = Shard.clusterID(shard.nodeState.facts.nodeID)
        var text =
            "\(id) \(address.host):\(address.port)@\(address.port) myself,master - 0 0 1 "
            + "connected 0-16383\n"
        // Every node has all slots. This node reports itself as the master, for clients that
        // expect one master per slot.
        for node in shard.clusterNodes where !node.isMe {
            let other = ClusterAddress(node.address)
            text += "\(Shard.clusterID(node.nodeID)) \(other.host):\(other.port)@\(other.port) "
            text += "slave\(node.isAlive ? "" : ",fail") \(id) 0 \(node.lastHeardMs) 1 "
            text += node.isAlive ? "connected\n" : "disconnected\n"
        }
        return text
    }

    static var topologyChannel: StaticString { "__cluster__:topology" }

    /// Sends the new map to this shard's subscribers, as CLUSTER NODES shows it.
    static func publishTopology(on shard: inout Shard) {
        let text = Array(nodesText(on: &shard).utf8)
        PubSub.deliverPublished(topologyChannel.bytes, text.bytes, isSharded: false, on: &shard)
    }

    private static var weightMax: Double { 100 }

    /// `CLUSTER RESHARD [id weight]`.
    static func reshard(_ words: RESPWords, into out: inout RESPWriter, on shard: inout Shard) {
        guard words.count == 2 || words.count == 4 else { return out.error(RedisError.syntax) }
        var weights: [Origin: Int] = [:]
        let nodes = shard.clusterNodes
        if words.count == 4 {
            guard let node = unsafe shard.member(named: words[2].unsafeBuffer) else {
                return out.error("ERR Unknown node")
            }
            guard let weight = Double(String(decoding: words[3])),
                weight == 0 || (0.01...weightMax).contains(weight)
            else {
                return out.error("ERR The weight must be 0, or from 0.01 to 100. The default is 1")
            }
            guard let map = shard.store.mapView?.map else {
                return out.error("ERR Every node holds every record: add nodes, or lower replicas")
            }
            let left = nodes.count {
                $0.isAlive && $0.origin != node.origin && map.weight(of: $0.origin) > 0
            }
            if weight == 0, left < map.replicas {
                return out.error(
                    "ERR ",
                    "\(map.replicas) replicas need as many live nodes with a weight above 0, and "
                        + "only \(left) would be left: add a node, or lower replicas")
            }
            weights[node.origin] = Int((weight * Double(Placement.defaultWeight)).rounded())
        }
        guard 2 * nodes.count(where: \.isAlive) > nodes.count else {
            return out.error(
                "CLUSTERDOWN Moving groups needs a majority of the nodes")
        }
        if shard.store.mapView != nil { shard.peers.exchange.send(.reshard(weights)) }
        out.ok()
    }

    static func loss(without gone: [Origin], on shard: inout Shard) -> CopyCount.Loss {
        let copies = shard.peers.exchange.view.withLock { $0?.copies } ?? CopyCount()
        return copies.loss(without: Set(gone))
    }
}

/// The node's address as host and port, for the replies to CLUSTER.
struct ClusterAddress {
    var host: String
    var port: Int

    init(_ text: String) {
        let parts = text.split(separator: ":", omittingEmptySubsequences: false)
        port = Int(parts.last ?? "") ?? 0
        host = parts.dropLast().joined(separator: ":")
    }
}
