/// Something that makes the node refuse its admin, holds work up, or puts data at risk. The worst
/// come first.
///
/// Alert rules match the names, so only a major release changes one. docs/reference/operations.md has a row for
/// each.
public enum Problem: String, CaseIterable, Sendable {
    case notReady = "not_ready"
    case diskRefusesWrites = "disk_refuses_writes"
    case engineAway = "nats_unreachable"
    case engineDamaged = "nats_damaged"
    case groupsUnreachable = "groups_unreachable"
    case filesLost = "files_lost"
    case restoreUnfinished = "restore_unfinished"
    case noMajority = "no_majority"
    case memoryFull = "memory_full"
    case memoryLow = "memory_low"
    case unexplainedMemory = "unexplained_memory"
    case clientMemoryFull = "client_memory_full"
    case poolFull = "pool_full"
    case tcpMemoryPressure = "tcp_memory_pressure"
    case syncStalled = "sync_stalled"
    case lockStalled = "lock_stalled"
    case requestStalled = "request_stalled"
    case snapshotStalled = "snapshot_stalled"
    case snapshotFailed = "snapshot_failed"
    case diskLow = "disk_low"
    case memoryNearlyFull = "memory_nearly_full"
    case backupStalled = "backup_stalled"
    case memberDead = "node_dead"
    case engineStalled = "nats_stalled"
    case twoMembers = "two_nodes"
    case copiesMissing = "copies_missing"
    case filesMissing = "files_missing"
    case moveStalled = "move_stalled"
    case memberBehind = "node_behind"
    case mapKeepsChanging = "map_keeps_changing"
    case slowTurn = "slow_turn"
    case fewConnections = "few_connections"
    case webhookStalled = "webhook_stalled"
    case pushRefused = "push_refused"
    case hooksNearlyFull = "hooks_nearly_full"
    case outboxAway = "outbox_unreachable"
    case outboxNotMigrated = "outbox_not_migrated"
    case outboxTaken = "outbox_taken"
    case outboxBehind = "outbox_behind"
    case outboxFailed = "outbox_failed"
    case certificateExpiring = "certificate_expiring"
    case backupOverdue = "backup_overdue"

    /// How long work may make no progress before that is a problem.
    public static let stallMs: UInt64 = 30_000
    /// How long a single event stays a problem, so that a check once a minute sees it.
    public static let recentMs: UInt64 = 60_000

    /// How to free memory without eviction, which is only for a cache.
    public static let memoryRemedy =
        "Raise --max-memory, or delete data. For logs, a lower keep or keep_for (PUT /TABLE) frees "
        + "memory, but deletes entries for good."

    public var remedy: String {
        switch self {
        case .notReady: "If this lasts, read the node's output."
        case .diskRefusesWrites: "Free disk space. If the disk is broken, replace it and restart."
        case .engineAway: "Read engine/engine.log in its --dir."
        case .engineDamaged:
            "Start all nodes, and they rebuild these files. If one is gone for good, send CLUSTER FORGET node-id FORCE, and add a new one."
        case .engineStalled:
            "Start the unreachable nodes, and free disk space. Then wait: engine/engine.log in --dir says more."
        case .groupsUnreachable, .noMajority: "Start the unreachable nodes, or fix their network."
        case .memoryFull, .memoryNearlyFull:
            Self.memoryRemedy + " The node's output and its console name the largest tables."
        case .memoryLow:
            "See which processes take the memory. Stop others, add memory, or lower --max-memory."
        case .unexplainedMemory: "If this lasts, restart the node and report it with its output."
        case .clientMemoryFull: "Raise --client-memory, or close slow clients."
        case .poolFull: "Raise that pool's limit (see docs/reference/operations.md), or add a node."
        case .tcpMemoryPressure: "If this lasts, raise net.ipv4.tcp_mem, or add memory."
        case .restoreUnfinished:
            "Wait for needletail restore. If it has ended, empty the data directories and run it again."
        case .syncStalled: "Check the disk and its load."
        case .lockStalled: "Check the disk, and stop any script with SCRIPT KILL."
        case .requestStalled:
            "Fix the other problems first. If this one stays, restart the node and report it with its output."
        case .snapshotStalled: "Check the disk and CPU load, and look for a long script."
        case .snapshotFailed:
            "The node's output says why. Fix that, wait a minute, and POST /admin/snapshot."
        case .diskLow: "Free space on the disk of --dir, or enlarge it."
        case .backupStalled: "Check the client that reads the backup, and the disk."
        case .memberDead: "Start the unreachable nodes. Remove a lost one with CLUSTER FORGET."
        case .twoMembers: "Add a third node, or remove another one to run a single node."
        case .copiesMissing:
            "Start the unreachable nodes. Or, if a majority is up, send CLUSTER RESHARD. Then wait."
        case .filesMissing: "Stop no node while files are copied. If this lasts, check the disks."
        case .filesLost:
            "Start the unreachable nodes. Otherwise delete these files or upload them again."
        case .moveStalled:
            "Start the unreachable nodes, free memory and disk on the others, or add a node."
        case .memberBehind: "Check its disk and its load."
        case .mapKeepsChanging: "The node's output names the unstable node. Fix or stop it."
        case .slowTurn: "The node's output names the command and its user, or the thread."
        case .fewConnections: "Raise --max-connections and the limit of open files."
        case .webhookStalled:
            "GET /admin/hooks shows the error. Fix the receiver, and PUT the hook to retry at once."
        case .pushRefused:
            "GET /admin/activity has the service's reason. Check --push-contact, VAPID_PRIVATE_KEY and the clock."
        case .hooksNearlyFull:
            "Raise --client-memory, or delete hooks. Beyond a million devices, use a second cluster."
        case .outboxAway: "The node's output says why. Start PostgreSQL, or fix OUTBOX_URL."
        case .outboxNotMigrated: "Run needletail migrate with OUTBOX_URL, or upgrade the node."
        case .outboxTaken: "Remove OUTBOX_URL here, or stop the other and run needletail migrate."
        case .outboxBehind: "The output of the reading node says why: look for 'outbox calls wait'."
        case .outboxFailed: "Read the reasons in needletail.failed, and delete its rows."
        case .certificateExpiring: "Renew it: the node reloads the file automatically."
        case .backupOverdue: "Run needletail backup, and check the job that makes your backups."
        }
    }
}
