extension Paths {
    private static let filePath = Parameter(
        name: "path", location: .path, text: "`USER/name`. A trailing slash means a folder.",
        schema:
            #"{"type":"string","maxLength":1024,"pattern":"^((?![.]{1,2}(/|$))[^/\\\\\\x00-\\x1f\\x7f]{1,255}(/|$))+$"}"#,
        isRequired: true)
    private static let bytesSchema = #"{"type":"string","format":"binary"}"#
    private static let fileRefusals: [Reply] = [
        .badRequest, .error(401, "No token, or one that has expired."),
        .error(403, "Another user's folder."),
        .error(
            409,
            "The path is a file where a folder is expected or the reverse, or the folder is not empty."
        ),
        .error(412, "The precondition failed."),
        .error(503, "The node is loading, or no live node has the file's contents."),
    ]

    private static func fileSample(
        _ method: String, curl: String, body: String? = nil, reply: String, isJSON: Bool = true
    ) -> Sample {
        let url = "http://127.0.0.1:6660/file/alice/hello.txt"
        return Sample(
            "/file/alice/hello.txt", reply: reply,
            curl: #"curl \#(curl)-H "Authorization: Bearer $TOKEN" \#(url)"#,
            javascript: """
                await (await fetch('\(url)', {
                  method: '\(method)', \(body.map { "body: new Blob(['\($0)']), " } ?? "")headers: { Authorization: `Bearer ${token}` }
                })).\(isJSON ? "json" : "text")()
                """,
            python: """
                import urllib.request
                request = urllib.request.Request(
                    "\(url)", \(body.map { "b\"\($0)\", " } ?? "")method="\(method)",
                    headers={"Authorization": "Bearer " + token})
                print(urllib.request.urlopen(request).read().decode())
                """)
    }

    static let file = PathDescription(
        path: "/file/{path}", group: .files,
        operations: [
            Operation(
                method: "PUT", name: "putFile", title: "Upload a file, or make a folder",
                text:
                    "The body is stored as it is, and subscribers are notified: see [files](files.md).",
                access: .owner,
                parameters: [
                    filePath, .ttl, .ifMatch, .ifNoneMatch,
                    Parameter(
                        name: "Content-Range", location: .header,
                        text: "`bytes FIRST-LAST/SIZE` resumes an interrupted upload.",
                        schema: #"{"type":"string"}"#),
                ],
                body: Body(
                    text: "The bytes.", schema: bytesSchema, types: ["application/octet-stream"],
                    isRequired: false),
                replies: [
                    Reply(status: 201, text: "The file's record.", schema: #"{"type":"object"}"#)
                ]
                    + fileRefusals + [
                        .error(
                            416, "The range starts beyond the bytes that the node has received."),
                        .error(507, "Over `--max-file` or `--file-quota`, or the disk is full."),
                    ],
                sample: fileSample(
                    "PUT", curl: "-X PUT -d Hello ", body: "Hello",
                    reply:
                        #"{"name":"hello.txt","size":5,"type":"text/plain","time":1798320000000,"sha256":"185f8db3…","id":"5c1e07a2…"}"#
                )),
            Operation(
                method: "GET", name: "getFile", title: "Download a file, or list a folder",
                text: "A folder's reply is `{\"entries\":[…]}`, with a `cursor` if there are more.",
                access: .readers,
                parameters: [
                    filePath, .unchanged, .cursor,
                    Parameter(
                        name: "limit", location: .query,
                        text: "The maximum number of entries, up to 1000.",
                        schema: #"{"type":"integer","minimum":1}"#),
                    Parameter(
                        name: "access_token", location: .query,
                        text: "The token, for a link or an image.",
                        schema: #"{"type":"string"}"#),
                    Parameter(
                        name: "Range", location: .header, text: "One range of bytes.",
                        schema: #"{"type":"string"}"#),
                ],
                replies: [
                    Reply(
                        status: 200, text: "The bytes in the file's type, or a folder as JSON.",
                        schema: bytesSchema, type: "application/octet-stream", mayBeAnyType: true),
                    Reply(
                        status: 206, text: "The range.", schema: bytesSchema,
                        type: "application/octet-stream", mayBeAnyType: true),
                    Reply(status: 304, text: "The file has not changed."), .notFound,
                    .error(416, "The range begins beyond the end."),
                ] + fileRefusals,
                sample: fileSample("GET", curl: "", reply: "Hello", isJSON: false)),
            Operation(
                method: "DELETE", name: "deleteFile", title: "Delete a file, or an empty folder",
                text: "It also discards your interrupted upload of the file.", access: .owner,
                parameters: [filePath, .ifMatch],
                replies: [
                    Reply(status: 200, text: "Deleted.", schema: #"{"type":"object"}"#),
                    .notFound,
                ]
                    + fileRefusals,
                sample: fileSample("DELETE", curl: "-X DELETE ", reply: #"{"deleted":1}"#)),
        ])

    static let filePiece = PathDescription(
        path: "/cluster/file", group: .operations,
        operations: [
            Operation(
                method: "POST", name: "getFilePiece", title: "Send part of a file to another node",
                text:
                    "Internal, between nodes. Both bodies are encrypted with a key derived from `CLUSTER_SECRET`.",
                access: .anyone,
                body: Body(
                    text: "The encrypted request.", schema: bytesSchema,
                    types: ["application/octet-stream"]),
                replies: [
                    Reply(
                        status: 200, text: "The encrypted part of the file.", schema: bytesSchema,
                        type: "application/octet-stream"),
                    .badRequest, .error(403, "The request is not from a node of this cluster."),
                    .error(404, "This node does not have the bytes."),
                ],
                sample: Sample(
                    "/cluster/file", body: "{}",
                    reply: #"{"error":"Only nodes of the cluster may ask this"}"#))
        ])
}
