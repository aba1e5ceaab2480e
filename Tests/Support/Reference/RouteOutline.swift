/// What a feature's declaration says of a route. That is enough for a short entry in the reference.
public struct RouteOutline: Sendable {
    public let method: String
    public let path: String
    public let summary: String
    public let query: [String]
    public let takesBody: Bool
    public let access: Operation.Access

    public init(
        method: String, path: String, summary: String, query: [String], takesBody: Bool,
        access: Operation.Access
    ) {
        self.method = method
        self.path = path
        self.summary = summary
        self.query = query
        self.takesBody = takesBody
        self.access = access
    }

    /// It has no samples, because a sample is a call that has been run.
    var operation: Operation {
        let text = #"{"type":"string"}"#
        let inPath = path.split(separator: "/").filter { $0.hasPrefix("{") }.map {
            Parameter(
                name: String($0.dropFirst().dropLast()), location: .path, text: "Percent-encoded.",
                schema: #"{"type":"string","minLength":1}"#, isRequired: true)
        }
        let inQuery = query.map {
            Parameter(name: $0, location: .query, text: "Percent-encoded.", schema: text)
        }
        let body = Body(text: "Any bytes.", schema: text, types: ["*/*"], isRequired: false)
        var replies = [Reply(status: 200, text: "The request has succeeded."), .badRequest]
        if access != .anyone { replies.append(.error(401, "No token, or one that has expired.")) }
        if access == .admin { replies.append(.notAdmin) }
        return Operation(
            method: method, name: operationName, title: summary, text: "", access: access,
            parameters: inPath + inQuery, body: takesBody ? body : nil, replies: replies,
            sample: Sample(path, reply: "", curl: "", javascript: "", python: ""))
    }

    /// `getNotesTopic` for `GET /notes/{topic}`.
    private var operationName: String {
        let words = path.split { !$0.isLetter && !$0.isNumber }
        return method.lowercased()
            + words.map { $0.prefix(1).uppercased() + $0.dropFirst() }.joined()
    }
}

extension Paths {
    /// The description that somebody has written for a route.
    public static func description(of method: String, _ path: String) -> Operation? {
        described.first { $0.path == path }?.operations.first { $0.method == method }
    }

    /// The described paths, and a short entry for each of the routes that has no description.
    public static func all(with routes: [RouteOutline]) -> [PathDescription] {
        var paths = described
        for route in routes where description(of: route.method, route.path) == nil {
            if let index = paths.firstIndex(where: { $0.path == route.path }) {
                paths[index].operations.append(route.operation)
            } else {
                paths.append(
                    PathDescription(path: route.path, group: .others, operations: [route.operation])
                )
            }
        }
        return paths
    }
}

extension [PathDescription] {
    /// The groups that have a path, in the order of the reference.
    var groups: [PathDescription.Group] {
        PathDescription.Group.allCases.filter { group in contains { $0.group == group } }
    }
}
