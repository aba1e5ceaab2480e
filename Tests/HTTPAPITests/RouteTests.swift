import Testing

@testable import HTTPAPI

@Suite("Routes") struct RouteTests {
    @Test func `every path stands once in the table`() {
        let paths = Route.allCases.map { "\($0.row.path)" }
        #expect(Set(paths).count == paths.count)
    }

    @Test func `every path takes something, and says in words what it does`() {
        for route in Route.allCases {
            let row = route.row
            let operations = [row.get, row.put, row.post, row.patch, row.delete].compactMap { $0 }
            #expect(!operations.isEmpty, "\(route.row.path)")
            for operation in operations { #expect("\(operation.summary)".count > 8) }
        }
    }

    @Test func `fixed paths are found, and others are not`() {
        for route in Route.allCases {
            let path = "\(route.row.path)"
            guard !path.contains("{"), path != "/" else { continue }
            #expect(Self.route(at: path) == route, "\(path)")
            #expect(Self.route(at: path + "x") == nil, "\(path)x")
        }
    }

    private static func route(at path: String) -> Route? {
        Array(path.utf8).withUnsafeBytes { Route.matchFixedPath($0.bytes) }
    }
}
