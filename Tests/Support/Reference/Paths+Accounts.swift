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
        name: "user", location: .path,
        text: "1 to 64 letters, digits, dots, dashes and underscores.", schema: Schemas.userName,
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
                    Send the token as `Authorization: Bearer TOKEN`. It is valid for an hour. The first login under \
                    a name creates the account, where [sign-up is open](access.md#who-gets-an-account) or the \
                    admin asks. On your own machine, `{}` to `/auth/admin` gets [the admin's token](access.md#the-admin-on-your-own-machine).
                    """,
                access: .anyone, parameters: [user],
                body: Body(text: "The secret of the account.", schema: Schemas.reference("Secret")),
                replies: [
                    Reply(status: 200, text: "A token.", schema: Schemas.reference("Token")),
                    .badRequest, .error(401, "The secret is wrong, or there is no such account."),
                    .error(403, "Only a local request gets the admin's token without a secret."),
                    .notJSON,
                    .error(429, "Too many wrong secrets: `Retry-After` says how long to wait."),
                    .error(503, "Too many logins at once: try again in a few seconds."),
                ],
                sample: Sample(
                    "/auth/alice", body: #"{"secret":"open sesame"}"#,
                    reply: #"{"token":"eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9…"}"#))
        ])

    static let users = PathDescription(
        path: "/admin/users", group: .accounts,
        operations: [
            Operation(
                method: "GET", name: "listUsers", title: "List the users", text: "", access: .admin,
                parameters: [
                    Parameter(
                        name: "limit", location: .query, text: "The maximum number of results.",
                        schema: #"{"type":"integer","minimum":0,"maximum":999999999999999}"#),
                    Parameter(
                        name: "cursor", location: .query,
                        text: "The cursor from the previous page.",
                        schema: #"{"type":"integer","minimum":0,"maximum":999999999999999}"#),
                ],
                replies: [
                    Reply(status: 200, text: "The users.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notAdmin,
                ],
                sample: Sample(
                    "/admin/users?limit=1",
                    reply: #"{"users":[\#(bob(#""is_active":true"#))],"cursor":"1"}"#))
        ])

    static let oneUser = PathDescription(
        path: "/admin/users/{user}", group: .accounts,
        operations: [
            Operation(
                method: "PATCH", name: "changeUser", title: "Disable or enable a user",
                text:
                    "Every login of a disabled user ends at once, on open streams too. If the request fails, repeat it on any node until you get 200.",
                access: .admin,
                parameters: [user],
                body: Body(
                    text: "Whether the user may log in.",
                    schema:
                        #"{"type":"object","required":["is_active"],"properties":{"is_active":{"type":"boolean"}},"additionalProperties":false}"#
                ),
                replies: [
                    Reply(status: 200, text: "Done.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notAdmin, .error(404, "There is no such user."),
                    .error(503, "The change may not hold. Repeat it, on any node."),
                ],
                sample: Sample(
                    "/admin/users/bob", body: #"{"is_active":false}"#,
                    reply: bob(#""is_active":false"#))),
            Operation(
                method: "DELETE", name: "deleteUser", title: "Delete a user",
                text:
                    "The user's records stay, and only the admin can change them. The name cannot be reused.",
                access: .admin, parameters: [user],
                replies: [
                    Reply(status: 200, text: "Done.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notAdmin, .error(404, "There is no such user."),
                    .error(503, "The change may not hold. Repeat it, on any node."),
                ],
                sample: Sample(
                    "/admin/users/bob", reply: bob(#""is_active":false,"is_deleted":true"#))),
        ])

    static let problems = PathDescription(
        path: "/admin/problems", group: .operations,
        operations: [
            Operation(
                method: "GET", name: "listProblems", title: "List the problems",
                text: """
                    The current problems of all nodes that answer within two seconds. Each problem has a `name`, a `message`, \
                    a `remedy`, its `node`, and `since` in milliseconds since 1970.
                    """,
                access: .admin,
                replies: [
                    Reply(
                        status: 200, text: "The problems. The list is empty if all is well.",
                        schema:
                            #"{"type":"object","required":["problems"],"properties":{"problems":{"type":"array","items":{"type":"object"}}}}"#
                    ), .badRequest, .ended, .notAdmin,
                ], sample: Sample("/admin/problems", reply: #"{"problems":[]}"#))
        ])

    static let channels = PathDescription(
        path: "/admin/channels", group: .operations,
        operations: [
            Operation(
                method: "GET", name: "listChannels", title: "List Pusher's channels",
                text: """
                    The occupied channels of [Pusher's protocol](../guides/pusher.md) on all nodes, each with its \
                    `subscription_count`, and presence channels with their `user_count`. `app` has the app's `id` \
                    and `key`, or is `null` if the protocol is off.
                    """,
                access: .admin,
                parameters: [
                    Parameter(
                        name: "prefix", location: .query,
                        text: "Only the channels whose names begin with this.",
                        schema: #"{"type":"string"}"#)
                ],
                replies: [
                    Reply(
                        status: 200, text: "The channels, by name.",
                        schema:
                            #"{"type":"object","required":["app","channels"],"properties":{"channels":{"type":"object"}}}"#
                    ), .badRequest, .ended, .notAdmin,
                ], sample: Sample("/admin/channels", reply: #"{"app":null,"channels":{}}"#))
        ])

    private static let search = [
        Parameter(
            name: "user", location: .query,
            text: "Only this user. `51` also finds `app:51` and `pusher:51`.",
            schema: #"{"type":"string"}"#),
        Parameter(
            name: "topic", location: .query,
            text:
                "Only topics that share a key with this one: `table/key`, `table/prefix*` or a table.",
            schema: #"{"type":"string"}"#),
    ]

    static let activity = PathDescription(
        path: "/admin/activity", group: .operations,
        operations: [
            Operation(
                method: "GET", name: "listActivity",
                title: "List recent refusals and ended streams",
                text: "Those of all nodes, newest first: see [activity](operations.md#activity).",
                access: .admin,
                parameters: search + [
                    Parameter(
                        name: "limit", location: .query,
                        text: "The most events. The default is 100.",
                        schema: #"{"type":"integer","minimum":1,"maximum":1000}"#)
                ],
                replies: [
                    Reply(
                        status: 200, text: "The events, and the nodes that did not answer.",
                        schema:
                            #"{"type":"object","required":["events","silent"],"properties":{"silent":{"type":"array","items":{"type":"string"}},"events":{"type":"array","items":{"type":"object"}}}}"#
                    ), .badRequest, .ended, .notAdmin,
                ],
                sample: Sample("/admin/activity?user=51", reply: #"{"events":[],"silent":[]}"#))
        ])

    static let connections = PathDescription(
        path: "/admin/connections", group: .operations,
        operations: [
            Operation(
                method: "GET", name: "listConnections", title: "List the connections",
                text: """
                    Each with its protocol, user, node and first 16 topics; a Redis client's channels are not shown. \
                    A node lists up to 1 MiB of them, and `count` includes those left out. `silent` names the nodes that did not \
                    answer in two seconds. A stream also has `age_ms`, `last_event` and `token_expires`, and in a search its token's lists.
                    """,
                access: .admin,
                parameters: [
                    Parameter(
                        name: "all", location: .query,
                        text: "`1` adds the other nodes of the cluster.",
                        schema: #"{"type":"string","enum":["0","1"]}"#)
                ] + search,
                replies: [
                    Reply(
                        status: 200, text: "The connections.",
                        schema:
                            #"{"type":"object","required":["count","connections","silent"],"properties":{"silent":{"type":"array","items":{"type":"string"}},"count":{"type":"integer"},"connections":{"type":"array","items":{"type":"object"}}}}"#
                    ), .badRequest, .ended, .notAdmin,
                ],
                sample: Sample(
                    "/admin/connections?all=1",
                    reply:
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
                        name: "address", location: .path,
                        text: "The connection's address from the list, as in `127.0.0.1:50000`.",
                        schema: #"{"type":"string","minLength":1}"#, isRequired: true),
                    Parameter(
                        name: "node", location: .query,
                        text:
                            "The node that has the connection, as in the list. The default is this node.",
                        schema: #"{"type":"string"}"#),
                ],
                replies: [
                    .message("It is closed."), .badRequest, .ended, .notAdmin,
                    .error(404, "There is no such connection, or no such node."),
                    .error(503, "That node did not answer."),
                ],
                sample: Sample(
                    "/admin/connections/127.0.0.1:50000",
                    reply: #"{"message":"Closed"}"#))
        ])

    // These paths come last, because they end the login that the samples use.
    static let password = PathDescription(
        path: "/password", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "changePassword", title: "Change your secret",
                text:
                    "All your logins end. The response has a new token. The admin gets 403, and changes `ADMIN_PASSWORD` instead.",
                access: .signedIn,
                body: Body(
                    text: "The current secret and the new one.",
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
                    reply: #"{"token":"eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9…"}"#))
        ])

    static let revocation = PathDescription(
        path: "/token/revoke", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "revokeTokens", title: "Revoke a user's tokens",
                text:
                    "The tokens that [your application](../guides/your-own-tokens.md#sign-a-user-out) has signed for this user until now are refused. Now is the latest of the node's clock, the newest `iat` that the node has seen from this user, and `before`. A time more than 60 seconds ahead counts as 60. The tokens' streams end, and their push hooks are deleted. Only the admin's request ends tokens of backends and admins. The answer takes about a second, so that a token which you sign afterwards works.",
                access: .backend,
                body: Body(
                    text:
                        "The tokens' `sub`, and their `iss` if they have one. With `sid`, only the tokens with that claim. `keep` is how long they are refused: `30d` by default. `before` is the present time on the clock that signs your tokens, in Unix seconds.",
                    schema:
                        #"{"type":"object","required":["sub"],"properties":{"sub":{"type":["string","integer"],"minLength":1,"maxLength":200,"minimum":0},"sid":{"type":["string","integer"],"minLength":1,"maxLength":200,"minimum":0},"iss":{"type":"string","maxLength":200},"keep":{"type":"string","pattern":"^[1-9][0-9]{0,3}[smhd]$"},"before":{"type":"number","minimum":0}},"additionalProperties":false}"#
                ),
                replies: [
                    Reply(
                        status: 200,
                        text:
                            "They are revoked. `known` is false if the node has not seen this user lately: check `sub` and `iss`.",
                        schema:
                            #"{"type":"object","required":["message","known"],"properties":{"message":{"type":"string"},"known":{"type":"boolean"}}}"#
                    ),
                    .badRequest, .noToken,
                    .error(
                        403,
                        "The credential is neither the admin's nor that of a backend that may write."
                    ), .notJSON,
                    .error(
                        503,
                        "No majority of the cluster has confirmed it. It holds on this node, and spreads later. Repeat it on another node."
                    ),
                ],
                sample: Sample(
                    "/token/revoke", body: #"{"sub":"device-7"}"#,
                    reply: #"{"message":"Revoked","known":false}"#))
        ])

    static let logout = PathDescription(
        path: "/logout", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "logOut", title: "End a login",
                text: "Ends this login, or all of the user's, and closes their streams.",
                access: .signedIn,
                body: Body(
                    text: "Nothing, or `{\"all\":true}`.",
                    schema:
                        #"{"type":"object","properties":{"all":{"type":"boolean"}},"additionalProperties":false}"#,
                    isRequired: false),
                replies: [
                    Reply(status: 200, text: "The login has ended.", schema: #"{"type":"object"}"#),
                    .badRequest,
                    .ended, .notPersonal,
                ],
                sample: Sample(
                    "/logout", body: #"{"all":true}"#, reply: #"{"message":"Logged out"}"#))
        ])
}
