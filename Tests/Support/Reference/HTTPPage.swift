/// docs/reference/http.md: the reference for people.
public enum HTTPPage {
    public static func markdown(of paths: [PathDescription]) -> String {
        var text = """
            # The HTTP API

            Every route, with its parameters and responses. A node also serves this at `/openapi.json`
            (OpenAPI 3.1).

            `./dev docs` generates this page from Tests/Support/Reference, and
            `./dev docs --run docs/reference/openapi.json` runs every sample.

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
            import os
            from needletail import Client
            client, admin_client = Client("\(Operation.node)"), Client("\(Operation.node)")
            token, admin = client.log_in("alice", "open sesame"), admin_client.log_in("admin", os.environ["ADMIN_PASSWORD"])
            ```

            The Python samples use `request`, which calls any route. [The client](clients.md#python) has methods for the usual ones.

            Errors are always `{"error":"one sentence"}`. A query parameter or a field of a body that is not
            listed here is rejected with an error that names it. `HEAD` answers as `GET` does, without the body;
            `OPTIONS` lists a path's methods in `Allow`.

            A request may include `version`, `timestamp` and `owner` beside `value`, so you can send back a record as you
            read it. The node ignores them: the owner is the user who created the record.

            Lists, and records of 16 KiB or more, are compressed for clients that send `Accept-Encoding: gzip` or `zstd`, if
            they are public. Private data is never compressed, because its compressed length could leak its contents.

            | | |
            |---|---|

            """
        for path in paths {
            for operation in path.operations {
                text += "| `\(operation.method) \(path.path)` "
                text += "| [\(operation.title)](#\(anchor(operation.title))) |\n"
            }
        }
        for group in paths.groups {
            text += "\n## \(group.rawValue)\n"
            for path in paths where path.group == group {
                for operation in path.operations { text += section(operation, path) }
            }
        }
        return text
    }

    private static func section(_ operation: Operation, _ path: PathDescription) -> String {
        var text = "\n### \(operation.title)\n\n```\n\(operation.method) \(path.path)\n```\n\n"
        text +=
            [operation.text, access(operation.access)].filter { !$0.isEmpty }
            .joined(separator: " ") + "\n\n"
        if !operation.parameters.isEmpty || operation.body != nil {
            text += "| takes | | |\n|---|---|---|\n"
            for parameter in operation.parameters {
                let location =
                    parameter.isRequired
                    ? "\(parameter.location)" : "\(parameter.location), optional"
                text += "| `\(parameter.name)` | \(location) | \(parameter.text) |\n"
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
        let reply = operation.sample.reply
        return reply.isEmpty ? text : text + "\n```json\n\(reply)\n```\n"
    }

    /// The anchor that GitHub generates for a heading.
    private static func anchor(_ title: String) -> String {
        title.lowercased().replacing(" ", with: "-").filter { $0.isLetter || $0 == "-" }
    }

    private static func access(_ access: Operation.Access) -> String {
        switch access {
        case .anyone: ""
        case .readers: "Needs a token unless the table is `public`."
        case .signedIn: "Needs a token."
        case .owner: "Needs a token."
        case .backend: "Needs a backend's token, or the admin's."
        case .admin: "Needs the admin's token."
        }
    }
}
