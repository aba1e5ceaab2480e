/// Where `status`, `backup`, `restore` and `import` find a running node.
public struct NodeURL: Sendable, Equatable {
    public let address: Address
    public let isSecure: Bool
    /// It comes from the node's own settings, which don't say what name its certificate has.
    public let isFromSettings: Bool

    public init(_ address: Address, isSecure: Bool, isFromSettings: Bool = false) {
        self.address = address
        self.isSecure = isSecure
        self.isFromSettings = isFromSettings
    }

    /// nil: the argument is not a URL.
    init?(argument text: String, of command: String) throws(OptionsError) {
        let isSecure = text.hasPrefix("https://")
        guard isSecure || text.hasPrefix("http://") else { return nil }
        // The URL is not repeated in the error, because it may hold a password.
        guard let address = Address(url: text) else {
            throw OptionsError(
                "\(command): the URL takes a host and a port only, as in http://127.0.0.1:6660; "
                    + "set a password in ADMIN_PASSWORD")
        }
        self.init(address, isSecure: isSecure)
    }

    /// The node that was started on this machine with these variables.
    public init(environment: (String) -> String?) throws(OptionsError) {
        let listener = ["NEEDLETAIL_OPERATIONS", "NEEDLETAIL_LISTEN"].first {
            environment($0)?.isEmpty == false
        }
        guard var address = Address(listener.flatMap(environment) ?? "\(Address.portDefault)")
        else { throw OptionsError("\(listener ?? ""): not an address such as 127.0.0.1:6660") }
        if address.isUnspecified { address.host = address.host == "::" ? "::1" : "127.0.0.1" }
        let hasCertificate = ["NEEDLETAIL_TLS_CERT", "NEEDLETAIL_TLS_P12"].contains {
            environment($0)?.isEmpty == false
        }
        self.init(address, isSecure: hasCertificate, isFromSettings: true)
    }
}
