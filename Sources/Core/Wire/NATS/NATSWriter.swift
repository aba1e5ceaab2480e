/// Appends client commands for a NATS server to an output buffer.
public enum NATSWriter {
    /// The client's first command. With `no_responders`, a request that has no subscriber gets
    /// status 503 at once.
    public static func appendConnect(
        user: String, password: String, name: String, needsTLS: Bool, to output: inout [UInt8]
    ) {
        output += "CONNECT {\"verbose\":false,\"pedantic\":false,\"headers\":true,".utf8
        output += "\"no_responders\":true,\"protocol\":1,\"lang\":\"swift\",\"version\":\"1\",".utf8
        output += "\"echo\":false,\"tls_required\":\(needsTLS),\"name\":".utf8
        appendJSONString(name, to: &output)
        if !user.isEmpty {
            output += ",\"user\":".utf8
            appendJSONString(user, to: &output)
            output += ",\"pass\":".utf8
            appendJSONString(password, to: &output)
        }
        output += "}\r\n".utf8
    }

    public static func appendSubscribe(
        _ subject: String, as subscriptionID: Int, to output: inout [UInt8]
    ) {
        output += "SUB \(subject) \(subscriptionID)\r\n".utf8
    }

    public static func appendPublish(
        _ subject: String, replyTo: String? = nil, payload: [UInt8], to output: inout [UInt8]
    ) {
        output += "PUB \(subject) \(replyTo.map { $0 + " " } ?? "")\(payload.count)\r\n".utf8
        output += payload
        output += [0x0D, 0x0A]
    }

    /// Publishes a message with one header.
    public static func appendPublish(
        _ subject: String, replyTo: String, header name: String, value: UInt64,
        payload: [UInt8], to output: inout [UInt8]
    ) {
        let header = "NATS/1.0\r\n\(name): \(value)\r\n\r\n"
        let count = header.utf8.count
        output += "HPUB \(subject) \(replyTo) \(count) \(count + payload.count)\r\n".utf8
        output += header.utf8
        output += payload
        output += [0x0D, 0x0A]
    }

    public static func appendPing(to output: inout [UInt8]) { output += "PING\r\n".utf8 }
    public static func appendPong(to output: inout [UInt8]) { output += "PONG\r\n".utf8 }

    private static func appendJSONString(_ text: String, to output: inout [UInt8]) {
        output.append(0x22)
        for byte in text.utf8 {
            switch byte {
            case 0x22, 0x5C: output += [0x5C, byte]
            case 0..<0x20:
                let digits = String(byte, radix: 16)
                output += "\\u\(String(repeating: "0", count: 4 - digits.count))\(digits)".utf8
            default: output.append(byte)
            }
        }
        output.append(0x22)
    }
}
