// swift-tools-version: 6.2

import PackageDescription

/// An optimised build checks the bounds of unsafe buffers and `unsafelyUnwrapped` too, and says why
/// it stops. See docs/internals/decisions/0040.
let checked = SwiftSetting.unsafeFlags(["-assert-config", "Debug"], .when(configuration: .release))

/// The tests run on the build that we ship, and import its modules with `@testable`.
let testable = SwiftSetting.unsafeFlags(["-enable-testing"], .when(configuration: .release))

/// What every module of ours is compiled with. The arrows between modules are listed in
/// docs/internals/ARCHITECTURE.md; `Tests/TidyTests` reads the `import` lines and fails on another.
let common: [SwiftSetting] = [
    .swiftLanguageMode(.v6),
    .strictMemorySafety(),
    .treatAllWarnings(as: .error),
    .enableUpcomingFeature("ExistentialAny"),
    .enableUpcomingFeature("InternalImportsByDefault"),
    .enableUpcomingFeature("MemberImportVisibility"),
    .enableExperimentalFeature("Lifetimes"),
    checked,
]

let strict = common + [testable]

/// For modules that use classes for each event or command. The compiler leaves out the run-time checks of
/// exclusive access only if no other module can reach a property. So their tests see only what is `package`.
let sealed = common

/// Tests talk to the kernel in plain words: no `unsafe` on every line.
let testing: [SwiftSetting] = [
    .swiftLanguageMode(.v6),
    .treatAllWarnings(as: .error),
    .enableUpcomingFeature("ExistentialAny"),
    checked,
    testable,
]

/// For code that would take longer to optimise than it runs, such as tests. A separate job for the module's
/// interface would check every declaration, and expand every macro, a second time.
let unoptimised = SwiftSetting.unsafeFlags(
    ["-Onone", "-no-emit-module-separately-wmo"], .when(configuration: .release))

/// For modules that nobody waits for: they run once, or at the pace of a person. They compile in a third of
/// the time. See docs/internals/decisions/0059.
let cold = strict + [unoptimised]

/// For modules whose work takes far longer than their own code: small is better.
let small = strict + [.unsafeFlags(["-Osize"], .when(configuration: .release))]

/// For modules that touch every byte of a request. Unoptimised, they take much of the tests' time.
/// Their checks stay on. Use `strict` instead to step through one in a debugger.
let alwaysOptimised =
    strict + [.unsafeFlags(["-O", "-assert-config", "Debug"], .when(configuration: .debug))]

/// A library with its one README. `links` are the system's libraries, in the linker's order.
func module(
    _ path: String, _ uses: [Target.Dependency] = [], _ settings: [SwiftSetting] = strict,
    links: [String] = [], isFeature: Bool = false
) -> Target {
    .target(
        name: String(path.split(separator: "/").last!), dependencies: uses, path: path,
        exclude: ["README.md"], packageAccess: !isFeature,
        swiftSettings: settings,
        linkerSettings: links.map { .linkedLibrary($0) })
}

/// A module on top of FeatureKit. It sees nothing that is `package`.
func feature(
    _ path: String, _ uses: [Target.Dependency] = [], _ settings: [SwiftSetting] = small
) -> Target {
    module(path, ["FeatureKit"] + uses, settings, isFeature: true)
}

func systemLibrary(_ name: String, package: String) -> Target {
    .systemLibrary(name: name, path: "Sources/Platform/\(name)", providers: [.apt([package])])
}

func program(
    _ name: String, _ uses: [Target.Dependency], _ settings: [SwiftSetting] = strict,
    path: String, exclude: [String] = []
) -> Target {
    .executableTarget(
        name: name, dependencies: uses, path: path, exclude: exclude, swiftSettings: settings)
}

/// A program that we ship. It needs no Swift on the machine. It exports no symbol, because libraries
/// that are loaded later, such as libcurl, must not bind to the executable's code.
///
/// A sanitizer has to replace `malloc` in the libraries too, so its build goes without these flags.
func shipped(_ name: String, _ uses: [Target.Dependency], path: String) -> Target {
    let isSanitized = Context.environment["NEEDLETAIL_SANITIZED"] != nil
    let flags = isSanitized ? [] : ["-static-stdlib", "-Xlinker", "--no-export-dynamic"]
    // Otherwise the compiler takes a module of one file for a script, and adds a second entry point.
    let settings = strict + [.unsafeFlags(["-parse-as-library"])]
    return .executableTarget(
        name: name, dependencies: uses, path: path, swiftSettings: settings,
        linkerSettings: [.unsafeFlags(flags, .when(configuration: .release))])
}

/// `XTests` tests the module X in the test's own process.
func tests(_ name: String, _ uses: [Target.Dependency], exclude: [String] = []) -> Target {
    .testTarget(
        name: name, dependencies: uses, exclude: exclude, swiftSettings: testing + [unoptimised])
}

/// Tests of the real binary over real sockets. There are four such targets, because the compiler reads
/// all files of a target for each file that it compiles. They don't depend on the executable, so they
/// compile while the runtime does.
func endToEndTests(_ name: String, also: [Target.Dependency] = []) -> Target {
    tests(name, ["TestClient", "Wire", "leash"] + also)
}

let openSSL = ["ssl", "crypto"]

/// The modules that plug into the runtime. Sources/Server/ShippedFeatures/Features.swift lists them too.
let features = [
    module("Sources/Protocols/Live", ["ShardRuntime"], sealed),
    module("Sources/Protocols/HTTPServer", ["Live"]),
    module("Sources/Protocols/RedisServer", ["ShardRuntime", "RedisCommands"], sealed),
    module("Sources/Protocols/FeatureKit", ["HTTPServer"], small),
    feature("Sources/Features/AdminAPI", ["CConsole"], cold),
    feature("Sources/Features/DurableStreams", [], strict),
    feature("Sources/Features/FileServer", ["Files"], strict),
    feature("Sources/Features/OutboxRunner", ["Outbox"]),
    feature("Sources/Features/Sockets", ["Pusher"], strict),
]

let package = Package(
    name: "needletail",
    products: [
        .executable(name: "needletail", targets: ["needletail"]),
        .executable(name: "needletail-cli", targets: ["needletail-cli"]),
        .executable(name: "needletail-bench", targets: ["needletail-bench"]),
    ],
    targets: features + [
        // C: the system's libraries, and our own.
        systemLibrary("CLiburing", package: "liburing-dev"),
        systemLibrary("COpenSSL", package: "libssl-dev"),
        systemLibrary("CNghttp2", package: "libnghttp2-dev"),
        systemLibrary("CZlib", package: "zlib1g-dev"),
        systemLibrary("CZstd", package: "libzstd-dev"),
        .target(name: "CMachine", path: "Sources/Platform/CMachine"),
        .target(name: "CBytes", path: "Sources/Platform/CBytes"),
        .target(
            name: "CMeter", path: "Sources/Platform/CMeter", cSettings: [.unsafeFlags(["-O2"])],
            linkerSettings: [.linkedLibrary("crypto")]),
        // AdminAPI knows only the header. Otherwise each edit of a page would compile it again.
        .systemLibrary(name: "CConsole", path: "Sources/Console/include"),
        .target(name: "CConsoleFiles", path: "Sources/Console", exclude: ["files"]),
        .target(name: "CGlibc", path: "Sources/Platform/CGlibc"),
        .target(name: "CPostgres", dependencies: ["CMeter"], path: "Sources/Platform/CPostgres"),
        .target(name: "CCurl", dependencies: ["CMeter"], path: "Sources/Platform/CCurl"),
        .target(
            name: "CScripts", path: "Sources/Platform/CScripts", cSettings: [.unsafeFlags(["-O2"])],
            linkerSettings: [.linkedLibrary(":liblua5.1.a")]),

        // The server, from the lowest module up.
        module(
            "Sources/Platform/Machine", ["Safety", "CLiburing", "CMachine"], links: [":liburing.a"]),
        module("Sources/Core/Safety"),
        module("Sources/Core/Pools"),
        module("Sources/Core/Wire", ["Safety", "CBytes"], alwaysOptimised),
        module("Sources/Core/Keyspace", ["Safety", "CBytes"], alwaysOptimised),
        module(
            "Sources/Core/Journal", ["Safety", "Keyspace", "CBytes", "CZstd"], links: ["zstd"]),
        module(
            "Sources/Core/Identity", ["Safety", "COpenSSL", "Wire"], small, links: ["crypto"]),
        module("Sources/Core/TLS", ["Safety", "COpenSSL", "CMeter"], small, links: openSSL),
        module("Sources/Core/HTTP2", ["Safety", "CNghttp2"], links: ["nghttp2"]),
        module("Sources/Core/Compression", ["Safety", "CZlib", "CZstd"], links: ["z", "zstd"]),
        module("Sources/Core/Cluster", ["Safety", "Keyspace"], small),
        module(
            "Sources/Services/Engine",
            ["Cluster", "Identity", "Machine", "CMachine", "Wire", "TLS", "COpenSSL"],
            small),
        module("Sources/Core/Options", [], cold),
        module(
            "Sources/Services/NodeAccess", ["Machine", "Options", "COpenSSL"], cold, links: openSSL
        ),
        module(
            "Sources/Services/Buffers", ["Pools", "Machine", "Wire", "Keyspace", "Compression"]),
        module(
            "Sources/Services/Storage",
            ["Buffers", "Machine", "Wire", "Keyspace", "Journal", "Identity", "Options", "Cluster"]),
        module("Sources/Protocols/RedisCommands", ["Storage", "Buffers", "Safety", "CScripts"]),
        module(
            "Sources/Core/HTTPAPI", ["Safety", "Wire", "Keyspace", "Identity", "Compression"]),
        module(
            "Sources/Core/Hooks", ["Pools", "HTTPAPI", "Wire", "Keyspace", "Identity"], small),
        module(
            "Sources/Core/Pusher",
            ["Pools", "Wire", "Keyspace", "Identity", "Options", "COpenSSL"], small),
        module(
            "Sources/Services/Files", ["Pools", "Machine", "Wire", "COpenSSL"], small,
            links: ["crypto"]),
        module("Sources/Services/Accounts", ["Storage", "CPostgres", "CCurl"]),
        module(
            "Sources/Services/Replication", ["Engine", "Journal", "Options", "NodeAccess"], small),
        module(
            "Sources/Services/HookDelivery",
            ["Hooks", "Accounts", "Replication", "Pusher", "CCurl"],
            small),
        module("Sources/Services/Outbox", ["Accounts", "HTTPAPI"], small),
        module("Sources/Services/Monitoring", ["Storage", "Replication", "Files", "Hooks"], small),
        module(
            "Sources/Runtime/ShardRuntime",
            [
                "HTTPAPI", "Accounts", "Replication", "TLS", "HTTP2", "HookDelivery", "Files",
                "Monitoring",
            ]),
        module("Sources/Server/Node", ["FeatureKit", "Pusher"], cold),
        module(
            "Sources/Server/Subcommands",
            ["Accounts", "Replication", "HTTPAPI", "Hooks", "Files", "TLS"], small),
        module(
            "Sources/Server/Program", ["Node", "Subcommands", "CGlibc", "CScripts"],
            cold),
        module(
            "Sources/Server/ShippedFeatures",
            ["CConsoleFiles"] + features.map { .byName(name: $0.name) }, cold),
        shipped("needletail", ["Program", "ShippedFeatures"], path: "Sources/Server/needletail"),

        // The other two programs.
        module(
            "Sources/Tools/CLI", ["Wire", "NodeAccess", "Options", "COpenSSL"], cold, links: openSSL
        ),
        shipped("needletail-cli", ["CLI", "CGlibc"], path: "Sources/Tools/needletail-cli"),
        module(
            "Sources/Tools/Bench",
            ["Safety", "Machine", "CMachine", "NodeAccess", "Options", "COpenSSL"],
            links: openSSL
        ),
        shipped("needletail-bench", ["Bench", "CGlibc"], path: "Sources/Tools/needletail-bench"),

        // A feature that the server does not ship, and a server with it.
        feature("Examples/readings/Readings"),
        program(
            "readings-server", ["Program", "ShippedFeatures", "Readings"], cold,
            path: "Examples/readings/server"),

        // For tests, benchmarks and generated pages only.
        program(
            "mistakes-server", ["Program", "ShippedFeatures"], cold,
            path: "Tests/Support/MistakesServer"),
        module("Tests/Support/Simulation", ["Journal", "Keyspace", "Cluster"]),
        module("Tests/Support/Reference", [], strict + [unoptimised]),
        module(
            "Tests/Support/ServedRoutes", ["ShippedFeatures", "Reference"], testing + [unoptimised]),
        program("keyspace-bench", ["Keyspace"], path: "Benchmarks/Keyspace"),
        program(
            "journal-bench", ["Journal", "Keyspace", "Simulation"], testing,
            path: "Benchmarks/Journal"),
        program(
            "function-counts", ["Wire", "Keyspace", "Journal", "Simulation"], testing,
            path: "Benchmarks/Functions", exclude: ["run", "thresholds"]),
        program("journal-soak", ["Simulation"], testing, path: "Tests/Support/JournalSoak"),
        program(
            "cluster-soak", ["Cluster", "Simulation"], testing, path: "Tests/Support/ClusterSoak"),
        program("crash-probe", ["CMachine", "Machine"], path: "Tests/Support/CrashProbe"),
        program(
            "write-pages", ["ServedRoutes"], testing + [unoptimised],
            path: "Tests/Support/write-pages"),
        .executableTarget(name: "leash", path: "Tests/Support/leash"),
        module(
            "Tests/Support/TestClient", ["Wire", "COpenSSL", "CNghttp2", "CZlib", "CZstd"],
            // Optimised in debug builds too: it hears every byte of the black-box tests.
            testing + [.unsafeFlags(["-O"], .when(configuration: .debug))],
            links: openSSL + ["nghttp2", "z", "zstd"]),
        // The linker sends the calls of three functions through this target, only in the tests' program.
        .target(
            name: "CEmbedded", dependencies: ["CMachine"], path: "Tests/Support/CEmbedded",
            linkerSettings: [
                .unsafeFlags(
                    ["clock_gettime", "machine_ticks", "getpeername"].flatMap {
                        ["-Xlinker", "--wrap=\($0)"]
                    })
            ]),
        module(
            "Tests/Support/EmbeddedNode",
            ["Program", "ShippedFeatures", "Simulation", "TestClient", "CEmbedded"],
            testing + [unoptimised]),
        .target(
            name: "TestBytes", dependencies: ["Wire"], path: "Tests/Support/TestBytes",
            swiftSettings: testing),
        .target(
            name: "FaultyServer", dependencies: ["Machine", "CMachine"],
            path: "Tests/Support/FaultyServer", swiftSettings: testing),

        tests("BenchTests", ["Bench", "FaultyServer", "TestClient"]),
        tests("MachineTests", ["Machine", "crash-probe", "TestBytes"]),
        tests("WireTests", ["Wire", "TestBytes"]),
        tests("ClusterTests", ["Cluster", "Simulation"], exclude: ["flaws.txt"]),
        tests("EngineTests", ["Engine", "Machine", "TLS"]),
        tests("KeyspaceTests", ["Keyspace", "TestBytes"]),
        tests("JournalTests", ["Journal", "Keyspace", "Simulation", "TestClient", "leash"]),
        tests("TLSTests", ["TLS", "COpenSSL"]),
        tests("HTTP2Tests", ["HTTP2", "CNghttp2", "TestClient"]),
        tests("CompressionTests", ["Compression", "TestClient"]),
        tests("IdentityTests", ["Identity", "Wire", "TestBytes"]),
        tests("BuffersTests", ["Buffers"]),
        tests("StorageTests", ["Storage", "TestBytes"]),
        tests("RedisCommandsTests", ["RedisCommands"]),
        tests("RedisServerTests", ["RedisServer"]),
        tests("HTTPServerTests", ["HTTPServer"]),
        tests("LiveTests", ["Live"]),
        tests("ReplicationTests", ["Replication"]),
        tests("HTTPAPITests", ["HTTPAPI", "TestBytes"]),
        tests("HooksTests", ["Hooks", "Identity", "Keyspace"]),
        tests("AccountsTests", ["Accounts"]),
        tests("OutboxTests", ["Outbox"]),
        tests("MonitoringTests", ["Monitoring", "Wire"]),
        tests("ShardRuntimeTests", ["ShardRuntime", "Subcommands"]),
        tests("EmbeddedTests", ["EmbeddedNode"]),
        tests("FeatureKitTests", ["FeatureKit", "write-pages"]),
        tests("PoolsTests", ["Pools"]),
        tests("SafetyTests", ["Safety"]),
        tests("OptionsTests", ["Options"]),
        tests("CLITests", ["CLI", "Wire", "TestClient", "leash"]),
        tests("TidyTests", ["write-pages"]),
        endToEndTests("HTTPEndToEndTests", also: ["COpenSSL", "CNghttp2"]),
        endToEndTests("RedisEndToEndTests"),
        endToEndTests("LiveEndToEndTests"),
        endToEndTests("NodeEndToEndTests", also: ["ServedRoutes"]),
    ]
)

/// The targets that a target uses, also through others.
@MainActor func uses(of name: String) -> Set<String> {
    var found = Set<String>()
    var left = [name]
    while let next = left.popLast() {
        for case .byNameItem(let used, _) in directUses[next] ?? []
        where found.insert(used).inserted {
            left.append(used)
        }
    }
    return found
}

let directUses = Dictionary(
    uniqueKeysWithValues: package.targets.map { ($0.name, $0.dependencies) })

// A module's code depends on the layout of types that it reaches through other modules. But SwiftPM compiles it
// again only when a direct dependency has changed.
for target in package.targets where target.type != .system {
    target.dependencies = uses(of: target.name).sorted().map { .byName(name: $0) }
}

// SwiftPM builds either one product or everything. `./dev` names the targets that it needs, so just
// these are built, side by side. `tests` means all that tests need, and `below-runtime` what ShardRuntime uses.
if let names = Context.environment["NEEDLETAIL_TARGETS"]?.split(separator: " ").map(String.init) {
    var needed = Set(names)
    if names.contains("tests") {
        needed.formUnion(package.targets.filter(\.isTest).map(\.name))
        needed.formUnion(["readings-server", "mistakes-server"])
    }
    if names.contains("below-runtime") { needed.formUnion(uses(of: "ShardRuntime")) }
    needed.formUnion(needed.flatMap { uses(of: $0) })
    package.targets.removeAll { !needed.contains($0.name) }
    package.products.removeAll { !needed.contains($0.name) }
}
