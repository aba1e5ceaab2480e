package import HTTPAPI
import Safety
package import Wire

/// One method at a path that a feature serves.
public struct DeclaredRoute: Sendable {
    /// How a route differs from the usual one, which is refused while the node can't serve.
    public struct Traits: OptionSet, Sendable {
        /// One bit for each trait.
        public let rawValue: UInt16
        /// The traits with these bits.
        public init(rawValue: UInt16) { self.rawValue = rawValue }

        /// `--operations` takes it away from the main listener, and it is served even if the node is
        /// not ready or short of memory. All paths below `/admin/` are so.
        public static let forOperators = Traits(rawValue: 1 << 0)
        /// It is served while the node loads its records.
        public static let servedWhileLoading = Traits(rawValue: 1 << 1)
        /// It is served by a node that has the wrong data.
        public static let servedWhileNotReady = Traits(rawValue: 1 << 2)
        /// It is served by a node that is short of memory.
        public static let servedWithoutMemory = Traits(rawValue: 1 << 3)
        /// Its reply switches protocols, so HEAD does not go with its GET.
        public static let upgrades = Traits(rawValue: 1 << 4)
        /// It accepts any query parameter.
        public static let anyQuery = Traits(rawValue: 1 << 5)
    }

    package let method: HTTPMethod
    package let path: PathPattern
    package let summary: String
    package let query: [String]
    package let body: Route.Body
    package let access: Route.Access
    package let traits: Traits
    let handler: Routes.DeclaredHandler

    package init(
        method: HTTPMethod, path: PathPattern, summary: String, query: [String], body: Route.Body,
        access: Route.Access, traits: Traits, handler: @escaping Routes.DeclaredHandler
    ) {
        self.method = method
        self.path = path
        self.summary = summary
        self.query = query
        self.body = body
        self.access = access
        self.traits = path.text.hasPrefix("/admin/") ? traits.union(.forOperators) : traits
        self.handler = handler
    }

    func takes(_ requested: HTTPMethod) -> Bool {
        requested == method || (requested == .head && method == .get && !traits.contains(.upgrades))
    }
}

/// The routes that features have declared.
struct DeclaredRoutes {
    /// By their first segment. Those with fewer parameters come first.
    private var routes: [[UInt8]: [DeclaredRoute]] = [:]
    /// Those that begin with a table are apart, because each append to a log searches them.
    private var routesBelowTable: [DeclaredRoute] = []
    /// The first segments that would otherwise name a table, such as `notes`.
    private var reservedNames: Set<[UInt8]> = []
    /// Every request asks this, and reading it counts no reference.
    private(set) var reservesNames = false

    mutating func add(_ route: DeclaredRoute) {
        guard let name = route.path.firstLiteral else { return routesBelowTable.append(route) }
        routes[name, default: []].append(route)
        routes[name]?.sort { $0.path.parameterCount < $1.path.parameterCount }
        guard TableName.validate(name.bytes) == .valid else { return }
        reservedNames.insert(name)
        reservesNames = true
    }

    /// The routes of a path, whatever their method. A pattern that begins with a parameter is for
    /// paths that begin with a table.
    func matching(_ path: RawSpan, isBelowTable: Bool = false) -> [DeclaredRoute] {
        let segments = PathPattern.segments(of: path)
        if isBelowTable { return routesBelowTable.filter { $0.path.matches(segments) } }
        return routes[Self.firstName(in: segments), default: []].filter {
            $0.path.matches(segments)
        }
    }

    /// Whether a path is below a reserved name. The name alone stays with the settings of its table,
    /// unless a route takes the request.
    @inline(never)
    func reserves(_ path: RawSpan, for method: HTTPMethod) -> Bool {
        let segments = PathPattern.segments(of: path)
        guard reservedNames.contains(Self.firstName(in: segments)) else { return false }
        return segments.count > 1 || matching(path).contains { $0.takes(method) }
    }

    private static func firstName(in segments: [ArraySlice<UInt8>]) -> [UInt8] {
        let first = Array(segments.first ?? [])
        return PercentEncoding.decoded(first.bytes, as: .path) ?? first
    }
}
