import NodeAccess

/// Without `-h`, `-p` or `-u`, the server is this machine's service, if there is one.
extension Settings {
    struct Service: Equatable {
        let node: LocalNode
        let listener: LocalNode.Listener
    }

    mutating func useLocalService(of node: LocalNode) throws(AccessFailure) {
        serviceNotice = node.settings.notice
        guard node.isService else { return }
        let listener = try node.listener()
        try node.settings.verifyPortOwner(host: listener.host, port: listener.port)
        service = Service(node: node, listener: listener)
        host = listener.host
        port = listener.port
        if listener.tls != nil { usesTLS = true }
    }

    /// The TLS of a connection to the current server; nil for plain text.
    var tls: TLSOptions? {
        guard usesTLS else { return nil }
        var options = tlsOptions
        let namesTrust =
            options.authorityFile ?? options.authorityFolder ?? options.serverName != nil
        if options.check == .always, !namesTrust, let own = currentService?.listener.tls {
            options.check = own.check
        }
        return options
    }

    /// The admin's password, unless the user has given a login.
    var servicePassword: String? {
        // A session may reconnect long after its start.
        guard password == nil, user == nil, let node = currentService?.node,
            (try? node.settings.verifyPortOwner(host: host, port: port)) != nil
        else { return nil }
        return node.adminPassword
    }

    /// HTTP takes no password, so the service's admin needs a token.
    func credentialForHTTP() -> String? {
        servicePassword == nil ? password : try? currentService?.node.issueToken(["--admin"])
    }

    /// nil after `connect`, a redirection or a failover has led to another server, which must not
    /// get the service's secrets.
    private var currentService: Service? {
        service?.listener.host == host && service?.listener.port == port ? service : nil
    }
}
