import Foundation
import Needletail
import Testing

#if canImport(FoundationNetworking)
import FoundationNetworking
#endif

/// The node that `Tests/System/clients/test_own_clients.py` has started, and the faults that it causes on request.
enum Node {
    static let address = URL(string: ProcessInfo.processInfo.environment["NODE"] ?? "")
    /// A stand-in that fails the first attempts of appends. Its offsets describe the attempts.
    static let unsteady = URL(string: ProcessInfo.processInfo.environment["UNSTEADY"] ?? "")
    private static let control = ProcessInfo.processInfo.environment["CONTROL"] ?? ""

    /// Its tokens end after three seconds.
    static func client() throws -> Client {
        Client(try #require(address)) { try await logIn() }
    }

    private static func logIn() async throws -> String {
        let address = try #require(address)
        let body = try await post("\(address)/auth/swift", #"{"secret":"a long secret"}"#)
        return try #require(try JSONDecoder().decode([String: String].self, from: body)["token"])
    }

    /// "drain", "kill", "cut", "silence" or "close/TABLE".
    static func cause(_ fault: String) async throws {
        _ = try await post("\(control)/\(fault)", "{}")
    }

    static func post(_ url: String, _ body: String, token: String? = nil) async throws -> Data {
        var request = URLRequest(url: try #require(URL(string: url)))
        request.httpMethod = "POST"
        request.httpBody = Data(body.utf8)
        request.setValue("application/json", forHTTPHeaderField: "Content-Type")
        request.setValue(token.map { "Bearer \($0)" }, forHTTPHeaderField: "Authorization")
        return try await URLSession.shared.data(for: request).0
    }
}

extension Events.Iterator {
    /// The next event as `key=value`, with a `+` where it was there before.
    mutating func text() async throws -> String {
        let event = try #require(try await next())
        let suffix = try event.value(as: Int.self).map { "=\($0)" } ?? " \(event.kind)"
        return (event.isInitial ? "+" : "") + event.key + suffix
    }

    mutating func texts(_ count: Int) async throws -> [String] {
        var texts: [String] = []
        for _ in 0..<count { texts.append(try await text()) }
        return texts
    }
}
