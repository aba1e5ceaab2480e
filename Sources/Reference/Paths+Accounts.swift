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

    static let login = PathDescription(
        path: "/auth/{user}", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "logIn", title: "Get a token",
                text: """
                    Send the token as `Authorization: Bearer TOKEN`. It is good for an hour. The first login under \
                    a name creates the account, where [sign-up is open](access.md#who-gets-an-account) or the \
                    admin asks.
                    """,
                access: .anyone, parameters: [user],
                body: Body(text: "The secret of the account.", schema: Schemas.reference("Secret")),
                replies: [
                    Reply(status: 200, text: "A token.", schema: Schemas.reference("Token")),
                    .badRequest, .error(401, "The secret is wrong, or there is no such account."),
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
                sample: Sample("/admin/users", answer: #"{}"#))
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
                sample: Sample("/admin/users/bob", body: #"{"is_active":false}"#, answer: #"{}"#)),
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
                sample: Sample("/admin/users/bob", answer: #"{}"#)),
        ])

    static let connections = PathDescription(
        path: "/admin/connections", group: .operations,
        operations: [
            Operation(
                method: "GET", name: "listConnections", title: "List the connections",
                text: "With protocol, user and the number of topics.", access: .admin,
                replies: [
                    Reply(
                        status: 200, text: "The connections.",
                        schema:
                            #"{"type":"object","required":["count","connections"],"properties":{"count":{"type":"integer"},"connections":{"type":"array"}}}"#
                    ), .badRequest, .ended, .notAdmin,
                ],
                sample: Sample("/admin/connections", answer: #"{"count":1}"#))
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
                        schema: #"{"type":"string","minLength":1}"#, isRequired: true)
                ],
                replies: [
                    .message("It is closed."), .badRequest, .ended, .notAdmin,
                    .error(404, "There is no such connection."),
                ],
                sample: Sample(
                    "/admin/connections/127.0.0.1:1",
                    answer: #"{"error":"There is no such connection"}"#))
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
                sample: Sample("/logout", body: #"{"all":true}"#, answer: #"{}"#))
        ])
}
