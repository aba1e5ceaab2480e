package import HTTPAPI
import Safety
package import ShardRuntime
package import Wire

/// One method at a path that a feature serves.
public struct DeclaredRoute: Sendable {
    package typealias Handler =
        @Sendable (Connection, borrowing Request, ReplyFormat, inout Shard) -> Void
    package typealias Condition = @Sendable (Connection, borrowing Request) -> Bool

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
        /// It is served whatever the state of the node.
        public static let alwaysServed: Traits = [
            .servedWhileLoading, .servedWhileNotReady, .servedWithoutMemory,
        ]
        /// Its reply switches protocols, so HEAD does not go with its GET.
        public static let upgrades = Traits(rawValue: 1 << 4)
        /// It accepts any query parameter.
        public static let anyQuery = Traits(rawValue: 1 << 5)
        /// Its handler gets all other methods too, even OPTIONS.
        public static let anyMethod = Traits(rawValue: 1 << 6)
        /// Its handler may be called before the body has arrived, so the body may be of any length.
        /// See `UploadReceiver`. It must be a PUT whose only parameter is `{rest...}`.
        public static let streamsBody = Traits(rawValue: 1 << 7)
        /// Its handler takes all that it needs from the request. The call then copies nothing and
        /// checks no token, which makes it cheap. It has no caller, parameters, query or headers.
        public static let readsRequestItself = Traits(rawValue: 1 << 8)
    }

    package let method: HTTPMethod
    package let path: PathPattern
    package let summary: String
    package let query: [String]
    package let body: Route.Body
    package let access: Route.Access
    package let traits: Traits
    let fallbackCondition: Condition?
    let handler: Handler

    package init(
        method: HTTPMethod, path: PathPattern, summary: String, query: [String], body: Route.Body,
        access: Route.Access, traits: Traits, fallbackIf condition: Condition?,
        handler: @escaping Handler
    ) {
        self.method = method
        self.path = path
        self.summary = summary
        self.query = query
        self.body = body
        self.access = access
        self.traits = path.text.hasPrefix("/admin/") ? traits.union(.forOperators) : traits
        fallbackCondition = condition
        self.handler = handler
    }

    /// A fallback gets only requests that no table and no other route has taken.
    package var isFallback: Bool { fallbackCondition != nil }

    func takes(_ requested: HTTPMethod) -> Bool {
        if requested == method || traits.contains(.anyMethod) { return true }
        return requested == .head && method == .get && !traits.contains(.upgrades)
    }
}

/// The routes that features have declared.
struct DeclaredRoutes {
    /// By their first segment. Those with fewer parameters come first.
    private var routes: [[UInt8]: [DeclaredRoute]] = [:]
    /// Those that begin with a table are apart, because each append to a log searches them.
    private var routesBelowTable: [DeclaredRoute] = []
    private var fallbacks: [DeclaredRoute] = []
    /// How the paths of the routes with the trait `streamsBody` begin.
    private var uploadPrefixes: [[UInt8]] = []
    /// The first segments that would otherwise name a table, such as `notes`.
    private var reservedNames: Set<[UInt8]> = []
    /// Every request asks this, and reading it counts no reference.
    private(set) var reservesNames = false

    mutating func add(_ route: DeclaredRoute) {
        if route.isFallback { return fallbacks.append(route) }
        if route.traits.contains(.streamsBody) {
            uploadPrefixes.append(Array(route.path.text.prefix { $0 != "{" }.utf8))
        }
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

    /// The fallback routes whose path and condition accept the request, whatever their method.
    func fallbacks(for request: borrowing Request, on connection: Connection) -> [DeclaredRoute] {
        let segments = PathPattern.segments(of: request.path)
        return fallbacks.filter {
            $0.path.matches(segments) && $0.fallbackCondition?(connection, request) == true
        }
    }

    /// Whether a PUT at this path is routed before its body has arrived.
    func streamsBody(at path: RawSpan) -> Bool {
        uploadPrefixes.contains { path.begins(with: $0.bytes) }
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
