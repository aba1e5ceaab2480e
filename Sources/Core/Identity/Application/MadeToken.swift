import Wire

extension ApplicationClaims {
    /// The claims of an application token that the command line creates.
    public struct Made: Sendable {
        public var subject: [UInt8]
        public var expiresAtS: UInt64
        /// If `read` and `write` are both nil, the token has no topic lists.
        public var read: [[UInt8]]?
        public var write: [[UInt8]]?
        public var isAdmin: Bool
        public var isBackend = false
        public var issuedAtS: UInt64?

        public init(
            subject: [UInt8], expiresAtS: UInt64, read: [[UInt8]]?, write: [[UInt8]]?, isAdmin: Bool
        ) {
            self.subject = subject
            self.expiresAtS = expiresAtS
            self.read = read
            self.write = write
            self.isAdmin = isAdmin
        }

        var payload: [UInt8] {
            var output: [UInt8] = []
            output.append(ascii: #"{"sub":"#)
            JSONString.append(subject, to: &output)
            output.append(ascii: #","exp":"#)
            output.append(decimal: expiresAtS)
            if let issuedAtS {
                output.append(ascii: #","iat":"#)
                output.append(decimal: issuedAtS)
            }
            if let read { JSONText.append(read, as: #","read":["#, to: &output) }
            if let write { JSONText.append(write, as: #","write":["#, to: &output) }
            if isAdmin { output.append(ascii: #","needletail":"admin""#) }
            if isBackend { output.append(ascii: #","needletail":"backend""#) }
            output.append(ascii: "}")
            return output
        }
    }
}
