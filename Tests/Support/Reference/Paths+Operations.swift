extension Paths {
    private static func figures(
        _ path: String, _ name: String, _ title: String, _ text: String, schema: String,
        parameters: [Parameter] = [], replies: [Reply] = [], reply: String
    ) -> PathDescription {
        PathDescription(
            path: path, group: .operations,
            operations: [
                Operation(
                    method: "GET", name: name, title: title, text: text, access: .anyone,
                    parameters: parameters,
                    replies: [Reply(status: 200, text: "The current values.", schema: schema)]
                        + replies,
                    sample: Sample(path, reply: reply))
            ])
    }

    static let health = figures(
        "/health", "getHealth", "Check liveness",
        "For a container's health check. `queue_size` counts the changes that wait for replication.",
        schema: #"{"type":"object","required":["status","node_id","service","queue_size"]}"#,
        reply:
            #"{"status":"healthy","node_id":"5e07a4d4ff3f66ee","service":"needletail","queue_size":0}"#
    )

    static let ready = figures(
        "/ready", "getReady", "Check readiness", "For a load balancer.",
        schema: #"{"type":"object","required":["status"]}"#,
        replies: [
            .error(
                503,
                "The node is not ready: for example, it is loading, shutting down or refusing writes."
            )
        ],
        reply: #"{"status":"ready"}"#)

    static let metrics = figures(
        "/metrics", "getMetrics", "Read the node's metrics",
        "JSON, or Prometheus text if `Accept` asks for it: see [operations](operations.md).",
        schema:
            #"{"type":"object","anyOf":[{"required":["node_id","key_count","wal_size","timestamp"]},{"required":["points"]}]}"#,
        parameters: [
            Parameter(
                name: "history", location: .query,
                text:
                    "`1` gives the `points` of the console's charts instead, for the last 24 hours.",
                schema: #"{"type":"string"}"#)
        ], replies: [.badRequest],
        reply:
            #"{"node_id":"5e07a4d4ff3f66ee","key_count":11,"wal_size":16960,"timestamp":1797508689533}"#
    )

    static let stats = figures(
        "/stats", "getStats", "Read a few metrics for a dashboard", "",
        schema: #"{"type":"object","required":["tables","total_keys","total_requests"]}"#,
        replies: [.badRequest],
        reply:
            #"{"tables":4,"total_keys":11,"total_requests":63,"average_latency_ms":0.13878,"active_sse_connections":0}"#
    )

    static let membership = figures(
        "/membership", "getMembership", "List the nodes", "",
        schema: #"{"anyOf":[{"type":"array","items":{"type":"string"}},{"type":"object"}]}"#,
        parameters: [
            Parameter(
                name: "detail", location: .query, text: "`1` adds the details of each node.",
                schema: #"{"type":"string"}"#),
            Parameter(
                name: "map", location: .query,
                text:
                    "`1` shows which nodes hold each group, and the running moves: see [spreading data](../guides/spread.md).",
                schema: #"{"type":"string"}"#),
        ],
        replies: [.badRequest], reply: #"["127.0.0.1:6660"]"#)

    static let join = PathDescription(
        path: "/cluster/join", group: .operations,
        operations: [
            Operation(
                method: "POST", name: "joinCluster", title: "Join this node's cluster",
                text:
                    "Internal, between nodes: see [cluster](../guides/cluster.md). The body is encrypted with a key derived from `CLUSTER_SECRET`.",
                access: .anyone,
                body: Body(
                    text: "Bytes as hexadecimal digits.",
                    schema:
                        #"{"type":"object","required":["sealed"],"properties":{"sealed":{"type":"string","pattern":"^([0-9a-f]{2})*$"}}}"#
                ),
                replies: [
                    Reply(
                        status: 200, text: "The node's part of the handshake, also encrypted.",
                        schema: #"{"type":"object","required":["sealed"]}"#),
                    .badRequest,
                    .error(403, "The secrets differ, or this node has none."),
                    .error(503, "The node is still loading."),
                ],
                sample: Sample(
                    "/cluster/join", body: #"{"sealed":"00"}"#,
                    reply: #"{"error":"CLUSTER_SECRET is different here"}"#))
        ])

    static let backup = PathDescription(
        path: "/admin/backup", group: .operations,
        operations: [
            Operation(
                method: "GET", name: "downloadBackup", title: "Download a backup",
                text: """
                    All tables, accounts and rules as one stream, which `needletail restore` takes. The reply \
                    begins when a new snapshot is on the disk. `needletail backup` makes this request and \
                    [checks what arrives](durability.md#backup).
                    """,
                access: .admin,
                replies: [
                    Reply(
                        status: 200, text: "The backup.",
                        schema: #"{"type":"string","format":"binary"}"#,
                        type: "application/octet-stream"),
                    .badRequest, .error(401, "No token, or one that has expired."),
                    .error(403, "Not the admin, or the connection is neither TLS nor local."),
                    .error(409, "Another backup is in progress."),
                    .error(
                        503,
                        "The node is not ready, or the backup failed: the node's output says why."),
                ],
                sample: Sample(
                    "/admin/backup", reply: "ntl-bak…",
                    curl:
                        #"curl -f -o monday.backup -H "Authorization: Bearer $ADMIN" 127.0.0.1:6660/admin/backup"#,
                    javascript: """
                        import { writeFile } from 'node:fs/promises'
                        const reply = await fetch('http://127.0.0.1:6660/admin/backup', { headers: { Authorization: `Bearer ${admin}` } })
                        if (!reply.ok) throw new Error(await reply.text())
                        await writeFile('monday.backup', reply.body, { mode: 0o600 })
                        """,
                    python: """
                        import shutil, urllib.request
                        request = urllib.request.Request("http://127.0.0.1:6660/admin/backup", headers={"Authorization": "Bearer " + admin})
                        with urllib.request.urlopen(request) as reply, open("monday.backup", "wb") as file:
                            shutil.copyfileobj(reply, file)
                        """))
        ])

    static let restore = PathDescription(
        path: "/admin/restore", group: .operations,
        operations: [
            Operation(
                method: "POST", name: "restoreRecords", title: "Restore records from a backup",
                text: """
                    `needletail restore SRC URL` makes these requests to \
                    [fill a running cluster](../guides/cluster.md#back-up-and-restore). An empty body asks \
                    whether the cluster is empty.
                    """,
                access: .admin,
                parameters: [
                    Parameter(
                        name: "check", location: .query,
                        text:
                            "`1` writes nothing. The body lists restored logs, and the reply's `missing` has the positions of those that lack entries.",
                        schema: #"{"type":"string"}"#),
                    Parameter(
                        name: "mark", location: .query,
                        text:
                            "`unfinished` before the first record, and `finished` after the last. In between, the nodes have the problem `restore_unfinished`.",
                        schema: #"{"type":"string","enum":["unfinished","finished"]}"#),
                ],
                body: Body(
                    text: "Records of one table, in the journal's format.",
                    schema: #"{"type":"string","format":"binary"}"#,
                    types: ["application/octet-stream"]),
                replies: [
                    Reply(
                        status: 200, text: "The records are written, or the cluster is empty.",
                        schema: #"{"type":"object"}"#),
                    .badRequest, .error(401, "No token, or one that has expired."), .notAdmin,
                    .error(
                        409,
                        "The cluster has records or accounts, a node is missing, or a log lacks pages."
                    ),
                    .error(503, "A replica of the records cannot take them now."),
                    .error(507, "A replica is at `--max-memory`."),
                ],
                sample: Sample(
                    "/admin/restore", body: "{}",
                    reply:
                        #"{"error":"The body has no valid backup records, or the node has too many tables"}"#
                ))
        ])

    static let snapshot = PathDescription(
        path: "/admin/snapshot", group: .operations,
        operations: [
            Operation(
                method: "POST", name: "takeSnapshot", title: "Take a snapshot now",
                text: "Responds when the snapshot is on disk. The older journal is then deleted.",
                access: .admin,
                replies: [
                    Reply(
                        status: 200, text: "The snapshot is on disk.",
                        schema:
                            #"{"type":"object","required":["status","records","bytes","ms"]}"#),
                    .badRequest, .error(401, "No token, or one that has expired."), .notAdmin,
                    .error(409, "A snapshot is in progress, or one failed a moment ago."),
                    .error(503, "It failed: the node's output says why."),
                ],
                sample: Sample(
                    "/admin/snapshot",
                    reply: #"{"status":"done","records":11,"bytes":1384,"ms":12}"#))
        ])
}
