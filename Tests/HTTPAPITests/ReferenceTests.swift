import Reference
import Testing
import Wire

@testable import HTTPAPI

/// The reference is written for people, and the route table for the node. Neither may have what the other
/// lacks.
@Suite("The API reference") struct ReferenceTests {
    private struct Described: Hashable {
        var method: String
        var path: String
    }

    /// Pages for people are not part of the API, nor is a short form of a path of its own.
    private static let routes = Route.allCases.filter { $0 != .page }

    private static func operations(of route: Route) -> [(method: HTTPMethod, Route.Operation)] {
        let methods: [HTTPMethod] = [.get, .put, .post, .patch, .delete]
        return methods.compactMap { method in
            route.row.operation(method).map { (method, $0) }
        }
    }

    @Test func `every path and method of the node is described, and no other`() {
        let described = Set(
            Paths.all.flatMap { path in
                path.operations.map { Described(method: $0.method, path: path.path) }
            })
        var routed: Set<Described> = []
        for route in Self.routes {
            for (method, _) in Self.operations(of: route) {
                routed.insert(Described(method: "\(method.name)", path: "\(route.row.path)"))
            }
        }
        let missing = routed.subtracting(described).map { "\($0.method) \($0.path)" }
        #expect(missing == [], "describe them in Tests/Support/Reference, and run ./dev docs")
        let extra = described.subtracting(routed).filter { !$0.path.hasPrefix("/key/") }
        #expect(
            extra.map { "\($0.method) \($0.path)" } == [],
            "Tests/Support/Reference has paths that are not routed")
    }

    @Test func `parameters, bodies and rights are those of the route table`() {
        for route in Self.routes {
            for (method, operation) in Self.operations(of: route) {
                let path = Paths.all.first { $0.path == "\(route.row.path)" }
                guard
                    let documented = path?.operations.first(where: { $0.method == "\(method.name)" }
                    )
                else { continue }
                let name = "\(method.name) \(route.row.path)"
                if operation.parameters != .any {
                    let query = documented.parameters.filter { $0.location == .query }.map(\.name)
                    #expect(
                        Set(query) == Set(operation.parameters.names.map { "\($0)" }), "\(name)")
                }
                #expect((documented.body != nil) == (operation.body != .none), "\(name)")
                #expect(documented.access == Self.access(operation.access), "\(name)")
            }
        }
    }

    private static func access(_ access: Route.Access) -> Reference.Operation.Access {
        switch access {
        case .anyone: .anyone
        case .reader: .readers
        case .writer: .owner
        case .person, .signedIn: .signedIn
        case .backend: .backend
        case .admin: .admin
        }
    }
}
