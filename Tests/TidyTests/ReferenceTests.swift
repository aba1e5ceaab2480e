import Reference
import ServedRoutes
import Testing

/// The reference is written for people, and the routes for the node. Neither may have what the other
/// lacks.
@Suite("The API reference") struct ReferenceTests {
    @Test func `every path and method of the node is described, and no other`() {
        let paths = Paths.all(with: ServedRoute.declared.map(\.outline))
        let described = Set(
            paths.flatMap { path in path.operations.map { "\($0.method) \(path.path)" } })
        let routed = Set(ServedRoute.all.map(\.name))
        #expect(
            routed.subtracting(described) == [],
            "describe them in Tests/Support/Reference, and run ./dev docs")
        // `/key/{key}` is a short form of another path.
        let extra = described.subtracting(routed).filter { !$0.contains(" /key/") }
        #expect(extra == [], "Tests/Support/Reference has paths that are not routed")
    }

    @Test func `parameters, bodies and rights are those of the routes`() {
        for route in ServedRoute.all {
            guard let documented = Paths.description(of: route.method, route.path) else { continue }
            if let names = route.query {
                let query = documented.parameters.filter { $0.location == .query }.map(\.name)
                #expect(Set(query) == Set(names), "\(route.name)")
            }
            #expect((documented.body != nil) == route.outline.takesBody, "\(route.name)")
            #expect(documented.access == route.outline.access, "\(route.name)")
        }
    }

    @Test func `every route stands once, and says in words what it does`() {
        #expect(Set(ServedRoute.all.map(\.name)).count == ServedRoute.all.count)
        for route in ServedRoute.all { #expect(route.summary.count > 8, "\(route.name)") }
    }

    @Test func `a route without a description gets an entry from its declaration`() {
        let route = RouteOutline(
            method: "POST", path: "/memos/{topic}", summary: "Post a memo", query: ["since"],
            takesBody: true, access: .admin)
        let paths = Paths.all(with: [route])
        let page = HTTPPage.markdown(of: paths)
        for part in ["| `POST /memos/{topic}` | [Post a memo]", "| `since` | query, optional |"] {
            #expect(page.contains(part))
        }
        #expect(page.contains("POST /memos/{topic}\n```\n\nNeeds the admin's token."))
        #expect(OpenAPI.document(of: paths).contains(#""operationId": "postMemosTopic""#))
    }
}
