import Machine

/// Gets a token for a user before a run.
enum SignIn {
    static func fetchToken(user: String, secret: String, peer: Peer, host: String) throws(RunError)
        -> String
    {
        let reply: HTTPExchange
        do throws(SystemError) {
            reply = try HTTPExchange.perform(
                "POST", "/auth/\(user)", body: .object([("secret", .string(secret))]), peer: peer,
                host: host)
        } catch {
            throw RunError("\(error)")
        }
        guard let token = reply.json?["token"]?.string else {
            throw RunError("the login of \(user) was \(reply.refusal.text)")
        }
        return token
    }
}
