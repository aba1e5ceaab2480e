extension Reply {
    fileprivate static let tooOften = error(
        429,
        "More requests than [`--rate`](../guides/service.md#limits) allows. `Retry-After` says when to come back."
    )
    fileprivate static let noKey = error(401, "No API key or token, or one that has expired.")
    fileprivate static let noScope = error(403, "The API key's scopes or topics do not allow this.")
    fileprivate static let taken = error(409, "The username or the e-mail address is taken.")
    fileprivate static let stored = Reply(
        status: 200, text: "Done.",
        schema:
            #"{"type":"object","required":["success","key","primary_node","replicas"],"properties":{"success":{"type":"boolean"},"key":{"type":"string"},"primary_node":{"type":"string"},"replicas":{"type":"integer"}}}"#
    )
    fileprivate static let tokens = Reply(
        status: 200, text: "An access token, valid for an hour, and a refresh token.",
        schema:
            #"{"type":"object","required":["access_token","refresh_token","token_type","expires_in","user"]}"#
    )
    fileprivate static let person = error(
        403, "An API key or an application's token may not do this.")
}

/// Paths for e-mail accounts, API keys and private spaces.
extension Paths {
    private static let userSchema =
        #"{"type":"object","required":["id","email","username","is_active","created_at"]}"#
    private static let keySchema =
        #"{"type":"object","required":["id","name","key_prefix","scopes","is_active","expires_at","created_at"]}"#
    private static let address =
        ##"{"type":"string","maxLength":254,"pattern":"^[A-Za-z0-9!#$%&'*+./=?^_`{|}~-]{1,64}@([A-Za-z0-9]+(-+[A-Za-z0-9]+)*[.])+[A-Za-z0-9]+(-+[A-Za-z0-9]+)*$"}"##
    private static let topics =
        #"{"type":["array","null"],"maxItems":64,"items":{"type":"string","minLength":1,"maxLength":1153}}"#

    private static let adaLogin = #"{"email":"ada@example.org","password":"correct horse"}"#
    private static let tokensReply =
        #"{"access_token":"eyJhbGci…","refresh_token":"eyJhbGci…","token_type":"Bearer","expires_in":3600,"user":{"id":"2s9p8x…","email":"ada@example.org","username":"ada","is_active":true,"created_at":"2026-12-17T11:58:09.136Z"}}"#

    static let signup = PathDescription(
        path: "/signup", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "signUp", title: "Create an account",
                text:
                    "The name and the password also work with `POST /auth/{user}`: it is the same account.",
                access: .anyone,
                body: Body(
                    text: "The new user's details.",
                    schema:
                        #"{"type":"object","required":["email","username","password"],"properties":{"email":\#(address),"username":\#(Schemas.userName),"password":{"type":"string","minLength":8,"maxLength":1024}},"additionalProperties":false}"#
                ),
                replies: [
                    Reply(status: 201, text: "The account.", schema: userSchema), .badRequest,
                    .error(
                        403, "[Accounts are made by the admin](access.md#who-gets-an-account) here."
                    ),
                    .taken, .notJSON, .error(429, "Too many new accounts from one address."),
                    .error(503, "Too many logins at once: try again in a few seconds."),
                ],
                sample: Sample(
                    "/signup",
                    body:
                        #"{"email":"ada@example.org","username":"ada","password":"correct horse"}"#,
                    reply:
                        #"{"id":"2s9p8x…","email":"ada@example.org","username":"ada","is_active":true,"created_at":"2026-12-17T11:58:09.136Z"}"#
                )),
            page(
                "/signup", "getSignupPage", "Open the sign-up page",
                "For people, with a browser."),
        ])

    static let session = PathDescription(
        path: "/login", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "openSession",
                title: "Log in and get an access token and a refresh token",
                text:
                    "For an account without an e-mail address, send `username` instead of `email`.",
                access: .anyone,
                body: Body(
                    text: "The address and the password.",
                    schema:
                        #"{"type":"object","required":["password"],"oneOf":[{"required":["email"]},{"required":["username"]}],"properties":{"email":\#(address),"username":\#(Schemas.userName),"password":{"type":"string","minLength":1,"maxLength":1024}},"additionalProperties":false}"#
                ),
                replies: [
                    .tokens, .badRequest,
                    .error(401, "There is no such account, or the password is wrong."), .notJSON,
                    .error(429, "Too many wrong passwords: `Retry-After` says how long to wait."),
                    .error(503, "Too many logins at once: try again in a few seconds."),
                ],
                sample: Sample(
                    "/login", body: adaLogin, reply: tokensReply)),
            page(
                "/login", "getLoginPage", "Open the login page", "For people, with a browser."),
        ])

    static let renewal = PathDescription(
        path: "/token/refresh", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "renewSession", title: "Refresh the tokens of a login",
                text: """
                    A refresh token is valid for 30 days and works once. A second use means that it was copied, so \
                    it ends the login.
                    """,
                access: .anyone,
                body: Body(
                    text: "The refresh token.",
                    schema:
                        #"{"type":"object","required":["refresh_token"],"properties":{"refresh_token":{"type":"string"}},"additionalProperties":false}"#
                ),
                replies: [
                    .tokens, .badRequest,
                    .error(401, "It was used before, has expired, or its login has ended."),
                    .error(409, "The user has [too many logins](../guides/service.md#limits)."),
                    .notJSON,
                ],
                sample: Sample(
                    "/token/refresh", body: #"{"refresh_token":"eyJhbGci…"}"#, reply: tokensReply,
                    curl: """
                        REFRESH=$(curl -s --json '\(adaLogin)' \(Operation.node)/login | sed 's/.*"refresh_token":"//; s/".*//')
                        curl --json '{"refresh_token":"'$REFRESH'"}' \(Operation.node)/token/refresh
                        """,
                    javascript: """
                        const { refresh_token } = await needletail.post('\(Operation.node)/login', \(adaLogin))
                        await needletail.post('\(Operation.node)/token/refresh', { refresh_token })
                        """,
                    python: """
                        login = client.request("POST", "/login", \(adaLogin))
                        client.request("POST", "/token/refresh", {"refresh_token": login["refresh_token"]})
                        """
                ))
        ])

    static let apiKeys = PathDescription(
        path: "/apikeys", group: .accounts,
        operations: [
            Operation(
                method: "POST", name: "makeAPIKey", title: "Create an API key",
                text: """
                    For a program. The key is shown only in this response. `read` and `write` restrict it to \
                    topics: `{"name":"siren","write":["alerts/*"]}` may only publish to `alerts/*`. If only one \
                    of the lists is given, the other is empty.
                    """,
                access: .signedIn,
                body: Body(
                    text: "The key's name and permissions.",
                    schema:
                        #"{"type":"object","required":["name"],"properties":{"name":{"type":"string","minLength":1,"maxLength":100,"pattern":"^[^\\x00-\\x1f\\x7f]+$"},"scopes":{"type":["array","null"],"minItems":1,"items":{"enum":["read","write","backend","admin"]}},"expires_in_days":{"type":["integer","null"],"minimum":1,"maximum":3650},"read":\#(topics),"write":\#(topics)},"additionalProperties":false}"#
                ),
                replies: [
                    Reply(status: 201, text: "The key.", schema: keySchema), .badRequest, .noKey,
                    .person, .error(409, "You have reached the limit of API keys."), .notJSON,
                ],
                sample: Sample(
                    "/apikeys", body: #"{"name":"my program"}"#,
                    reply:
                        #"{"id":"5hk2…","key":"ntl_…","is_active":true,"name":"my program","key_prefix":"ntl_Zm9v…","scopes":["read","write"],"expires_at":null,"created_at":"2026-12-17T11:58:09.136Z","last_used_at":null}"#
                )),
            Operation(
                method: "GET", name: "listAPIKeys", title: "List your API keys",
                text: "`last_used_at` is accurate to the minute.", access: .signedIn,
                replies: [
                    Reply(
                        status: 200, text: "The keys, without their secrets.",
                        schema:
                            #"{"type":"object","required":["api_keys","count"],"properties":{"api_keys":{"type":"array","items":\#(keySchema)},"count":{"type":"integer"}}}"#
                    ), .badRequest, .noKey, .person,
                ],
                sample: Sample(
                    "/apikeys",
                    reply:
                        #"{"api_keys":[{"id":"5hk2…","name":"my program","key_prefix":"ntl_Zm9v…","scopes":["read","write"],"is_active":true,"expires_at":null,"created_at":"2026-12-17T11:58:09.136Z","last_used_at":null}],"count":1}"#
                )),
        ])

    static let apiKey = PathDescription(
        path: "/apikeys/{id}", group: .accounts,
        operations: [
            Operation(
                method: "DELETE", name: "deleteAPIKey", title: "Delete an API key",
                text: "The key stops working at once, and its open streams are closed.",
                access: .signedIn,
                parameters: [
                    Parameter(
                        name: "id", location: .path, text: "The key's `id` from the list.",
                        schema: #"{"type":"string","minLength":1}"#, isRequired: true)
                ],
                replies: [
                    Reply(status: 204, text: "It is deleted."), .badRequest, .noKey, .person,
                    .error(404, "You have no such key."),
                ],
                sample: Sample(
                    "/apikeys/5hk2", reply: #"{"error":"You have no API key with this id"}"#))
        ])

    static let usage = PathDescription(
        path: "/usage", group: .service,
        operations: [
            Operation(
                method: "GET", name: "getUsage", title: "Read your usage",
                text:
                    "Your `/v1` requests: per hour for two days, or per day for three months.",
                access: .signedIn,
                parameters: [
                    Parameter(
                        name: "period", location: .query, text: "`hour` or `day`.",
                        schema: #"{"enum":["hour","day"]}"#)
                ],
                replies: [
                    Reply(
                        status: 200,
                        text: "The oldest first. `time` is in milliseconds since 1970.",
                        schema: #"{"type":"object","required":["period","usage"]}"#), .badRequest,
                    .noKey,
                ],
                sample: Sample(
                    "/usage",
                    reply:
                        #"{"period":"hour","usage":[{"time":"2026-12-17T12:00:00.000Z","requests":2,"reads":1,"writes":1,"deletes":0,"failures":0,"bytes_in":5,"bytes_out":5}]}"#
                ))
        ])

    static let usageStats = PathDescription(
        path: "/usage/stats", group: .service,
        operations: [
            Operation(
                method: "GET", name: "getUsageStats", title: "Read your usage totals",
                text: "", access: .signedIn,
                replies: [
                    Reply(
                        status: 200, text: "Since the account was created, and for today in UTC.",
                        schema: #"{"type":"object","required":["total","today"]}"#), .badRequest,
                    .noKey,
                ],
                sample: Sample(
                    "/usage/stats",
                    reply:
                        #"{"total":{"requests":2,"reads":1,"writes":1,"deletes":0,"failures":0,"bytes_in":5,"bytes_out":5},"today":{"requests":2,"reads":1,"writes":1,"deletes":0,"failures":0,"bytes_in":5,"bytes_out":5}}"#
                ))
        ])

    private static let bytes = Reply(
        status: 200, text: "The bytes, with the content type that they were stored with.",
        schema: #"{"type":"string","format":"binary"}"#, type: "application/octet-stream",
        headers: [("ETag", "Identifies this state, for `If-Match`.")])

    private static let consistency = Parameter(
        name: "X-Consistency", location: .header,
        text:
            "`strong`: the response waits until the write is on disk; in a cluster, on a majority of the nodes.",
        schema: #"{"enum":["eventual","strong"]}"#)

    static let ownRecord = PathDescription(
        path: "/v1/kv/{key}", group: .service,
        operations: [
            Operation(
                method: "PUT", name: "putBytes", title: "Store bytes",
                text: """
                    Any bytes, in a space that only you see: [a key-value service](../guides/service.md). After `/v1/kv/` a \
                    slash is a part of the key.
                    """,
                access: .signedIn, parameters: [.key, .ttl, .ifMatch, .ifNoneMatch, consistency],
                body: Body(
                    text: "The bytes.", schema: #"{"type":"string","format":"binary"}"#,
                    types: ["application/octet-stream"]),
                replies: [
                    .stored, .badRequest, .noKey, .noScope, .changed, .tooLong, .tooOften, .full,
                ],
                sample: Sample(
                    "/v1/kv/greeting",
                    reply:
                        #"{"success":true,"key":"greeting","primary_node":"http://127.0.0.1:6660","replicas":0}"#,
                    curl:
                        #"curl -X PUT -H "X-API-Key: $KEY" -H 'Content-Type: text/plain' -d 'Hello' http://127.0.0.1:6660/v1/kv/greeting"#,
                    javascript: """
                        await (await fetch('http://127.0.0.1:6660/v1/kv/greeting', {
                          method: 'PUT', body: 'Hello', headers: { Authorization: `Bearer ${token}` }
                        })).json()
                        """,
                    python: """
                        import urllib.request
                        request = urllib.request.Request(
                            "http://127.0.0.1:6660/v1/kv/greeting", b"Hello", method="PUT",
                            headers={"Authorization": "Bearer " + token, "Content-Type": "text/plain"})
                        print(urllib.request.urlopen(request).read().decode())
                        """)),
            Operation(
                method: "GET", name: "getBytes", title: "Read bytes", text: "", access: .signedIn,
                parameters: [
                    .key, .unchanged,
                    Parameter(
                        name: "local", location: .query,
                        text: "`1` asks for the copy that this node has.",
                        schema: #"{"enum":["1"]}"#),
                ],
                replies: [
                    bytes, Reply(status: 304, text: "The value has not changed."), .badRequest,
                    .noKey,
                    .noScope, .notFound, .tooOften,
                ],
                sample: Sample(
                    "/v1/kv/greeting", reply: "Hello",
                    javascript: """
                        await (await fetch('http://127.0.0.1:6660/v1/kv/greeting', {
                          headers: { Authorization: `Bearer ${token}` }
                        })).text()
                        """,
                    python: """
                        import urllib.request
                        request = urllib.request.Request(
                            "http://127.0.0.1:6660/v1/kv/greeting",
                            headers={"Authorization": "Bearer " + token})
                        print(urllib.request.urlopen(request).read().decode())
                        """)),
            Operation(
                method: "DELETE", name: "deleteBytes", title: "Delete a key",
                text: "The response is the same if the key did not exist.", access: .signedIn,
                parameters: [.key, .ifMatch, consistency],
                replies: [.stored, .badRequest, .noKey, .noScope, .changed, .tooOften],
                sample: Sample(
                    "/v1/kv/greeting",
                    reply:
                        #"{"success":true,"key":"greeting","primary_node":"http://127.0.0.1:6660","replicas":0}"#
                )),
        ])

    static let ownKeys = PathDescription(
        path: "/v1/kv", group: .service,
        operations: [
            Operation(
                method: "GET", name: "listOwnKeys", title: "List your keys", text: "",
                access: .signedIn, parameters: [.prefix, .limit, .cursor],
                replies: [
                    Reply(
                        status: 200, text: "The keys in order.",
                        schema: #"{"type":"array","items":{"type":"string"}}"#,
                        headers: [("Link", "The next page, if there is one.")]), .badRequest,
                    .noKey, .noScope, .tooOften,
                ],
                sample: Sample("/v1/kv?prefix=g", reply: #"["greeting"]"#))
        ])

    private static func own(
        _ path: String, _ name: String, _ title: String, _ parameters: [Parameter],
        _ sample: String
    ) -> PathDescription {
        PathDescription(
            path: path, group: .service,
            operations: [
                Operation(
                    method: "GET", name: name, title: title,
                    text: "Works like [live updates](live-updates.md) of tables.",
                    access: .signedIn,
                    parameters: parameters + Parameter.ofStreams,
                    replies: [
                        Reply(
                            status: 200, text: "An endless stream.",
                            schema: #"{"type":"string"}"#, type: "text/event-stream"), .badRequest,
                        .noKey, .noScope,
                    ],
                    sample: Sample(
                        sample,
                        reply:
                            #"data: {"event":"Updated","table":"default","key":"greeting","initial":true,"value":{"value":"Hello","version":1,"timestamp":1797508689136,"owner":"alice"}}"#,
                        curl: #"curl -N -H "X-API-Key: $KEY" http://127.0.0.1:6660"# + sample))
            ])
    }

    static let ownStream = own(
        "/v1/subscribe/{key}", "watchOwnKey", "Subscribe to one of your keys", [.key],
        "/v1/subscribe/greeting")

    static let ownStreams = own(
        "/v1/subscribe", "watchOwnSpace", "Subscribe to all of your keys, or some",
        [
            Parameter(
                name: "key", location: .query, text: "A key to subscribe to.",
                schema: #"{"type":"string","minLength":1,"maxLength":1024}"#, isRepeated: true),
            Parameter(
                name: "prefix", location: .query, text: "A prefix of the keys to subscribe to.",
                schema: #"{"type":"string","maxLength":1024}"#, isRepeated: true),
        ], "/v1/subscribe")
}
