extension Reply {
    fileprivate static func message(_ text: String) -> Reply {
        Reply(status: 200, text: text, schema: Schemas.reference("Message"))
    }

    fileprivate static let ended = error(401, "No token, or one that has expired.")
    fileprivate static let notPersonal = error(
        403, "An API key or an application's token may not do this.")
}

extension Paths {
    private static let user = Parameter(
        name: "user", place: .path, text: "1 to 64 letters, digits, dots, dashes and underscores.",
        schema: Schemas.userName,
        isRequired: true)

    /// The account of the samples, as the admin sees it.
    private static func bob(_ state: String) -> String {
        #"{"name":"bob","id":"5k2m0q…",\#(state),"created_at":"2026-12-17T11:58:09.136Z"}"#
    }

    static let login = PathDescription(
        path: "/auth/{user}", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "logIn", title: "Get a token",
                text: """
                    Send the token as `Authorization: Bearer TOKEN`. It is good for an hour. The first login under \
                    a name creates the account, where [sign-up is open](access.md#who-gets-an-account) or the \
                    admin asks. On your own machine, `{}` to `/auth/admin` gets [the admin's token](access.md#the-admin-on-your-own-machine).
                    """,
                access: .anyone, parameters: [user],
                body: Body(text: "The secret of the account.", schema: Schemas.reference("Secret")),
                replies: [
                    Reply(status: 200, text: "A token.", schema: Schemas.reference("Token")),
                    .badRequest, .error(401, "The secret is wrong, or there is no such account."),
                    .error(403, "The admin's token needs no secret only in a local request."),
                    .notJSON,
                    .error(429, "Too many wrong secrets: `Retry-After` says how long to wait."),
                    .error(503, "Too many logins at once: try again in a few seconds."),
                ],
                sample: Sample(
                    "/auth/alice", body: #"{"secret":"open sesame"}"#,
                    answer: #"{"token":"eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9…"}"#))
        ])

    static let users = PathDescription(
        path: "/admin/users", group: .accounts,
        operations: [
            Operation(
                method: "GET", name: "listUsers", title: "List the users", text: "", access: .admin,
                parameters: [
                    Parameter(
                        name: "limit", place: .query, text: "The most to return.",
                        schema: #"{"type":"integer","minimum":0,"maximum":999999999999999}"#),
                    Parameter(
                        name: "cursor", place: .query,
                        text: "Where the next page begins. Take it from the page before.",
                        schema: #"{"type":"integer","minimum":0,"maximum":999999999999999}"#),
                ],
                replies: [
                    Reply(status: 200, text: "The users.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notAdmin,
                ],
                sample: Sample(
                    "/admin/users?limit=1",
                    answer: #"{"users":[\#(bob(#""is_active":true"#))],"cursor":"1"}"#))
        ])

    static let oneUser = PathDescription(
        path: "/admin/users/{user}", group: .accounts,
        operations: [
            Operation(
                method: "PATCH", name: "changeUser", title: "Disable or enable a user",
                text: "Every login of a disabled user ends at once, on open streams too.",
                access: .admin,
                parameters: [user],
                body: Body(
                    text: "Whether the user may log in.",
                    schema:
                        #"{"type":"object","required":["is_active"],"properties":{"is_active":{"type":"boolean"}},"additionalProperties":false}"#
                ),
                replies: [
                    Reply(status: 200, text: "It is done.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notAdmin, .error(404, "There is no such user."),
                ],
                sample: Sample(
                    "/admin/users/bob", body: #"{"is_active":false}"#,
                    answer: bob(#""is_active":false"#))),
            Operation(
                method: "DELETE", name: "deleteUser", title: "Delete a user",
                text:
                    "The user's records stay, and only the admin can change them. Nobody gets the name again.",
                access: .admin, parameters: [user],
                replies: [
                    Reply(status: 200, text: "It is done.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notAdmin, .error(404, "There is no such user."),
                ],
                sample: Sample(
                    "/admin/users/bob", answer: bob(#""is_active":false,"is_deleted":true"#))),
        ])

    static let connections = PathDescription(
        path: "/admin/connections", group: .operations,
        operations: [
            Operation(
                method: "GET", name: "listConnections", title: "List the connections",
                text: """
                    Each with its protocol, user, node and first 16 topics; a Redis client's channels are not shown. \
                    A node lists up to 1 MiB of them, and `count` has the rest too. `silent` names the nodes that did not \
                    answer in two seconds.
                    """,
                access: .admin,
                parameters: [
                    Parameter(
                        name: "all", place: .query,
                        text: "`1` adds the other nodes of the cluster.",
                        schema: #"{"type":"string","enum":["0","1"]}"#)
                ],
                replies: [
                    Reply(
                        status: 200, text: "The connections.",
                        schema:
                            #"{"type":"object","required":["count","connections","silent"],"properties":{"silent":{"type":"array"},"count":{"type":"integer"},"connections":{"type":"array"}}}"#
                    ), .badRequest, .ended, .notAdmin,
                ],
                sample: Sample(
                    "/admin/connections?all=1",
                    answer:
                        #"{"count":1,"connections":[{"address":"127.0.0.1:5…","protocol":"http","user":null,"node":"127.0.0.1:6660","topic_count":0,"topics":[]}],"silent":[]}"#
                ))
        ])

    static let connection = PathDescription(
        path: "/admin/connections/{address}", group: .operations,
        operations: [
            Operation(
                method: "DELETE", name: "closeConnection", title: "Close a connection", text: "",
                access: .admin,
                parameters: [
                    Parameter(
                        name: "address", place: .path,
                        text: "As the list has it: `127.0.0.1:50000`.",
                        schema: #"{"type":"string","minLength":1}"#, isRequired: true),
                    Parameter(
                        name: "node", place: .query,
                        text:
                            "The node that has the connection, as in the list. Without it, this one.",
                        schema: #"{"type":"string"}"#),
                ],
                replies: [
                    .message("It is closed."), .badRequest, .ended, .notAdmin,
                    .error(404, "There is no such connection, or no such node."),
                    .error(503, "That node did not answer."),
                ],
                sample: Sample(
                    "/admin/connections/127.0.0.1:50000",
                    answer: #"{"message":"Closed"}"#))
        ])

    // These paths come last, because they end the login that the samples use.
    static let password = PathDescription(
        path: "/password", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "changePassword", title: "Change your secret",
                text: "Every login of yours ends. The answer has a new token.", access: .signedIn,
                body: Body(
                    text: "The present secret and the new one.",
                    schema:
                        #"{"type":"object","required":["secret","new_secret"],"properties":{"secret":{"type":"string","minLength":1,"maxLength":1024},"new_secret":{"type":"string","minLength":1,"maxLength":1024}},"additionalProperties":false}"#
                ),
                replies: [
                    Reply(status: 200, text: "A token.", schema: Schemas.reference("Token")),
                    .badRequest, .error(401, "The token has expired, or the secret is wrong."),
                    .notPersonal, .error(429, "Too many wrong secrets."),
                    .error(503, "Too many logins at once: try again in a few seconds."),
                ],
                sample: Sample(
                    "/password", body: #"{"secret":"open sesame","new_secret":"open sesame"}"#,
                    answer: #"{"token":"eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9…"}"#))
        ])

    static let logout = PathDescription(
        path: "/logout", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "logOut", title: "End a login",
                text: "This one, or every login of the user. Streams that need the token end, too.",
                access: .signedIn,
                body: Body(
                    text: "Nothing, or `{\"all\":true}`.",
                    schema:
                        #"{"type":"object","properties":{"all":{"type":"boolean"}},"additionalProperties":false}"#,
                    isRequired: false),
                replies: [
                    Reply(status: 200, text: "It has ended.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notPersonal,
                ],
                sample: Sample(
                    "/logout", body: #"{"all":true}"#, answer: #"{"message":"Logged out"}"#))
        ])
}
