extension ApplicationClaims {
    /// The claims of an application token that the command line creates.
    public struct Made: Sendable {
        public var subject: [UInt8]
        public var expiresAtS: UInt64
        /// If `read` and `write` are both nil, the token has no topic lists.
        public var read: [[UInt8]]?
        public var write: [[UInt8]]?
        public var isAdmin: Bool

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
            JSONObject.append(subject, to: &output)
            output.append(ascii: #","exp":"#)
            output.append(decimal: expiresAtS)
            if let read { Self.append(read, as: #","read":["#, to: &output) }
            if let write { Self.append(write, as: #","write":["#, to: &output) }
            if isAdmin { output.append(ascii: #","needletail":"admin""#) }
            output.append(ascii: "}")
            return output
        }

        private static func append(
            _ topics: [[UInt8]], as member: StaticString, to output: inout [UInt8]
        ) {
            output.append(ascii: member)
            for (place, topic) in topics.enumerated() {
                if place > 0 { output.append(ascii: ",") }
                JSONObject.append(topic, to: &output)
            }
            output.append(ascii: "]")
        }
    }
}
