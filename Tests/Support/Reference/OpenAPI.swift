/// openapi.json: the reference for programs.
public enum OpenAPI {
    public static func document(of all: [PathDescription]) -> String {
        let paths = all.map { ($0.path, item($0)) }
        let schemas = Schemas.all.map { ($0.name, JSONTree.raw($0.schema)) }
        return JSONTree.object([
            ("openapi", "3.1.0"),
            (
                "info",
                .object([
                    ("title", "Needletail"), ("version", "1"),
                    (
                        "description",
                        "Write a key, and every subscriber has it. Errors are always {\"error\":\"one sentence\"}. Query parameters and fields of a body that are not listed are rejected."
                    ),
                    ("license", .object([("name", "Apache-2.0"), ("identifier", "Apache-2.0")])),
                ])
            ),
            ("servers", .list([.object([("url", "/")])])),
            (
                "tags",
                .list(
                    all.groups.map { .object([("name", .text($0.rawValue))]) })
            ),
            ("paths", .object(paths)),
            (
                "components",
                .object([
                    ("schemas", .object(schemas)),
                    (
                        "responses",
                        .raw(
                            ##"{"Refused":{"description":"Any other refusal.","content":{"application/json":{"schema":{"$ref":"#/components/schemas/Error"}}}}}"##
                        )
                    ),
                    (
                        "securitySchemes",
                        .object([
                            (
                                "token",
                                .raw(#"{"type":"http","scheme":"bearer","bearerFormat":"JWT"}"#)
                            ),
                            ("key", .raw(#"{"type":"apiKey","in":"header","name":"X-API-Key"}"#)),
                        ])
                    ),
                ])
            ),
        ]).text() + "\n"
    }

    private static func item(_ path: PathDescription) -> JSONTree {
        .object(path.operations.map { ($0.method.lowercased(), operation($0, in: path)) })
    }

    private static func operation(_ operation: Operation, in path: PathDescription) -> JSONTree {
        var members: [(String, JSONTree)] = [
            ("operationId", .text(operation.name)), ("summary", .text(plain(operation.title))),
        ]
        if !operation.text.isEmpty { members.append(("description", .text(operation.text))) }
        members.append(("tags", .list([.text(path.group.rawValue)])))
        switch operation.access {
        case .anyone: members.append(("security", .list([])))
        case .readers: members.append(("security", .raw(#"[{},{"token":[]},{"key":[]}]"#)))
        case .signedIn, .owner, .backend, .admin:
            members.append(("security", .raw(#"[{"token":[]},{"key":[]}]"#)))
        }
        if !operation.parameters.isEmpty {
            members.append(("parameters", .list(operation.parameters.map(parameter))))
        }
        if let body = operation.body {
            let types = body.types.map {
                ($0, JSONTree.object([("schema", .raw(body.schema))]))
            }
            members.append(
                (
                    "requestBody",
                    .object([
                        ("description", .text(body.text)), ("required", .raw("\(body.isRequired)")),
                        ("content", .object(types)),
                    ])
                ))
        }
        var replies = operation.replies.map { (String($0.status), reply($0, operation)) }
        replies.append(("default", .raw(##"{"$ref":"#/components/responses/Refused"}"##)))
        members.append(("responses", .object(replies)))
        members.append(
            (
                "x-codeSamples",
                .list(
                    [
                        ("Shell", "curl", operation.curl),
                        ("JavaScript", "JavaScript", operation.javascript),
                        ("Python", "Python", operation.python),
                    ].filter { !$0.2.isEmpty }.map {
                        .object([
                            ("lang", .text($0.0)), ("label", .text($0.1)), ("source", .text($0.2)),
                        ])
                    })
            ))
        return .object(members)
    }

    private static func parameter(_ parameter: Parameter) -> JSONTree {
        let schema =
            parameter.isRepeated
            ? #"{"type":"array","minItems":1,"maxItems":256,"items":\#(parameter.schema)}"#
            : parameter.schema
        return .object(
            [
                ("name", .text(parameter.name)), ("in", .text(parameter.location.rawValue)),
                ("description", .text(parameter.text)),
            ] + (parameter.isRequired ? [("required", .yes)] : [])
                + [("schema", .raw(schema))])
    }

    private static func reply(_ reply: Reply, _ operation: Operation) -> JSONTree {
        var members: [(String, JSONTree)] = [("description", .text(reply.text))]
        if !reply.headers.isEmpty {
            let headers = reply.headers.map {
                (
                    $0.name,
                    JSONTree.object([
                        ("description", .text($0.text)), ("schema", .raw(#"{"type":"string"}"#)),
                    ])
                )
            }
            members.append(("headers", .object(headers)))
        }
        guard let schema = reply.schema else { return .object(members) }
        var content: [(String, JSONTree)] = [("schema", .raw(schema))]
        if reply.status == operation.replies.first?.status, !operation.sample.reply.isEmpty {
            let isJSON = reply.type == "application/json"
            let reply = operation.sample.reply
            content.append(("example", isJSON ? .raw(reply) : .text(reply)))
        }
        var types: [(String, JSONTree)] = [(reply.type, .object(content))]
        if reply.mayBeEvents {
            types.append(("text/event-stream", .object([("schema", .raw(#"{"type":"string"}"#))])))
        }
        if reply.mayBeAnyType { types.append(("*/*", .raw("{}"))) }
        members.append(("content", .object(types)))
        return .object(members)
    }

    /// Removes the backticks from a title.
    private static func plain(_ text: String) -> String { text.filter { $0 != "`" } }
}

/// JSON as it is written: members keep their order.
indirect enum JSONTree: ExpressibleByStringLiteral {
    case text(String)
    case yes
    /// Text that is already encoded as JSON.
    case raw(String)
    case list([JSONTree])
    case object([(String, JSONTree)])

    init(stringLiteral value: String) { self = .text(value) }

    func text(_ indent: String = "") -> String {
        let inner = indent + "  "
        switch self {
        case .text(let text): return Self.quoted(text)
        case .yes: return "true"
        case .raw(let text): return text
        case .list(let items):
            if items.isEmpty { return "[]" }
            let lines = items.map { inner + $0.text(inner) }
            return "[\n\(lines.joined(separator: ",\n"))\n\(indent)]"
        case .object(let members):
            let lines = members.map { "\(inner)\(Self.quoted($0.0)): \($0.1.text(inner))" }
            return "{\n\(lines.joined(separator: ",\n"))\n\(indent)}"
        }
    }

    private static func quoted(_ text: String) -> String {
        var quoted = "\""
        for character in text {
            switch character {
            case "\"": quoted += "\\\""
            case "\\": quoted += "\\\\"
            case "\n": quoted += "\\n"
            default: quoted.append(character)
            }
        }
        return quoted + "\""
    }
}
