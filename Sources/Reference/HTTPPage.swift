/// docs/reference/http.md: the reference for people.
public enum HTTPPage {
    public static let markdown: String = {
        var text = """
            # The HTTP API

            Every path of a node, with what it takes and answers. Programs read the same from `/openapi.json`
            (OpenAPI 3.1).

            This page is made from the table in Sources/Reference by `./dev docs`; a test fails where the two
            differ, and `Tests/System/documentation/run` runs every sample.

            The samples need a token, and those for the admin need a node that was started with `ADMIN_PASSWORD`:

            ```sh
            login() { curl -s --json "{\\"secret\\":\\"$2\\"}" \(Operation.node)/auth/$1 | sed 's/.*"token":"//; s/".*//'; }
            TOKEN=$(login alice 'open sesame')
            ADMIN=$(login admin "$ADMIN_PASSWORD")
            ```

            ```js
            import * as needletail from '\(Operation.node)/needletail.js'
            const { token } = await needletail.post('\(Operation.node)/auth/alice', { secret: 'open sesame' })
            ```

            ```python
            import needletail  # curl -O \(Operation.node)/assets/needletail.py
            token = needletail.post("\(Operation.node)/auth/alice", {"secret": "open sesame"})["token"]
            ```

            Errors are always `{"error":"one sentence"}`. A query parameter or a field of a body that is not
            listed here is refused by name, never ignored. `HEAD` answers as `GET` does, without the body;
            `OPTIONS` says in `Allow` what a path takes.

            A request may include `version`, `timestamp` and `owner` beside `value`, so you can send back a record as you
            read it. The node ignores them: the owner is the user who created the record.

            Lists, and records from 16 KiB on, are compressed for clients that send `Accept-Encoding: gzip` or `zstd`, if
            everybody may read them. What only some may read is sent as it is: its compressed length would tell others about it.

            | | |
            |---|---|

            """
        for path in Paths.all {
            for operation in path.operations {
                text += "| `\(operation.method) \(path.path)` "
                text += "| [\(operation.title)](#\(anchor(operation.title))) |\n"
            }
        }
        for group in PathDescription.Group.allCases {
            text += "\n## \(group.rawValue)\n"
            for path in Paths.all where path.group == group {
                for operation in path.operations { text += section(operation, path) }
            }
        }
        return text
    }()

    private static func section(_ operation: Operation, _ path: PathDescription) -> String {
        var text = "\n### \(operation.title)\n\n```\n\(operation.method) \(path.path)\n```\n\n"
        text +=
            [operation.text, access(operation.access)].filter { !$0.isEmpty }
            .joined(separator: " ") + "\n\n"
        if !operation.parameters.isEmpty || operation.body != nil {
            text += "| takes | | |\n|---|---|---|\n"
            for parameter in operation.parameters {
                let place =
                    parameter.isRequired ? "\(parameter.place)" : "\(parameter.place), optional"
                text += "| `\(parameter.name)` | \(place) | \(parameter.text) |\n"
            }
            if let body = operation.body { text += "| | body | \(body.text) |\n" }
            text += "\n"
        }
        text += "| answers | |\n|---|---|\n"
        for reply in operation.replies { text += "| \(reply.status) | \(reply.text) |\n" }
        for (language, sample) in [
            ("sh", operation.curl), ("js", operation.javascript), ("python", operation.python),
        ] where !sample.isEmpty {
            text += "\n```\(language)\n\(sample)\n```\n"
        }
        let answer = operation.sample.answer
        return answer.isEmpty ? text : text + "\n```json\n\(answer)\n```\n"
    }

    /// The anchor that GitHub generates for a heading.
    private static func anchor(_ title: String) -> String {
        title.lowercased().replacing(" ", with: "-").filter { $0.isLetter || $0 == "-" }
    }

    private static func access(_ access: Operation.Access) -> String {
        switch access {
        case .anyone: ""
        case .readers: "A table that is not `public` asks for a token."
        case .signedIn: "Needs a token."
        case .owner: "Needs a token."
        case .admin: "Needs the admin's token."
        }
    }
}
