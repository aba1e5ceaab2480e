import FeatureKit
import HTTPAPI
import HTTPServer
import Reference
import ShippedFeatures
import Wire

/// One method at one path of the shipped server.
public struct ServedRoute: Sendable {
    public let method: String
    /// As the reference writes it: a parameter that takes the rest of the path has no dots.
    public let path: String
    public let summary: String
    /// nil: it accepts any query.
    public let query: [String]?
    public let body: Route.Body
    public let access: Route.Access

    /// The rows of the route table, and then the routes that features declare.
    public static let all = rows + declared

    public static let rows = Route.allCases.flatMap { route in
        [HTTPMethod.get, .put, .post, .patch, .delete].compactMap { ServedRoute($0, of: route.row) }
    }

    /// Fallback routes are left out: only their conditions know which paths they have.
    public static let declared = try! Declarations(of: shippedFeatures).routes
        .filter { !$0.isFallback }.map(ServedRoute.init)

    /// As in `GET /health`.
    public var name: String { "\(method) \(path)" }

    /// What the reference says of it, unless somebody has described it by hand.
    public var outline: RouteOutline {
        let described: Operation.Access =
            switch access {
            case .anyone: .anyone
            case .reader: .readers
            case .writer: .owner
            case .person, .signedIn: .signedIn
            case .backend: .backend
            case .admin: .admin
            }
        return RouteOutline(
            method: method, path: path, summary: summary, query: query ?? [],
            takesBody: body != .none, access: described)
    }

    private init?(_ method: HTTPMethod, of row: Route.Row) {
        guard let operation = row.operation(method) else { return nil }
        self.method = "\(method.name)"
        path = "\(row.path)"
        summary = "\(operation.summary)"
        let takesAnyQuery = operation.parameters.rawValue == .max
        query = takesAnyQuery ? nil : operation.parameters.names.map { "\($0)" }
        body = operation.body
        access = operation.access
    }

    private init(_ route: DeclaredRoute) {
        method = "\(route.method.name)"
        path = route.path.text.replacing("...}", with: "}")
        summary = route.summary
        query = route.traits.contains(.anyQuery) ? nil : route.query
        body = route.body
        access = route.access
    }
}
