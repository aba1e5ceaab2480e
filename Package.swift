// swift-tools-version: 6.2

import PackageDescription

/// What every module of ours is compiled with. The arrows between modules are listed in
/// docs/internals/ARCHITECTURE.md; `Tests/TidyTests` reads the `import` lines and fails on another.
let strict: [SwiftSetting] = [
    .swiftLanguageMode(.v6),
    .strictMemorySafety(),
    .treatAllWarnings(as: .error),
    .enableUpcomingFeature("ExistentialAny"),
    .enableUpcomingFeature("InternalImportsByDefault"),
    .enableUpcomingFeature("MemberImportVisibility"),
    .enableExperimentalFeature("Lifetimes"),
]

/// Tests talk to the kernel in plain words: no `unsafe` on every line.
let testing: [SwiftSetting] = [
    .swiftLanguageMode(.v6),
    .treatAllWarnings(as: .error),
    .enableUpcomingFeature("ExistentialAny"),
]

/// For modules that run at start, or do work that takes far longer than its own code: small is better.
let small = strict + [.unsafeFlags(["-Osize"], .when(configuration: .release))]

/// For modules that touch every byte of a request. Unoptimised, they take much of the tests' time.
/// Assertions and bounds checks stay on. Use `strict` instead to step through one in a debugger.
let alwaysOptimised =
    strict + [.unsafeFlags(["-O", "-assert-config", "Debug"], .when(configuration: .debug))]

/// A library in Sources, with its one README. `links` are the system's libraries, in the linker's order.
func module(
    _ name: String, _ uses: [Target.Dependency] = [], _ settings: [SwiftSetting] = strict,
    links: [String] = [], path: String? = nil
) -> Target {
    .target(
        name: name, dependencies: uses, path: path, exclude: ["README.md"], swiftSettings: settings,
        linkerSettings: links.map { .linkedLibrary($0) })
}

func program(
    _ name: String, _ uses: [Target.Dependency], _ settings: [SwiftSetting] = strict,
    path: String? = nil, exclude: [String] = []
) -> Target {
    .executableTarget(
        name: name, dependencies: uses, path: path, exclude: exclude, swiftSettings: settings)
}

func tests(_ name: String, _ uses: [Target.Dependency], exclude: [String] = []) -> Target {
    .testTarget(name: name, dependencies: uses, exclude: exclude, swiftSettings: testing)
}

/// Tests of the real binary over real sockets. There are four such targets, because the compiler reads
/// all files of a target for each file that it compiles.
func serverTests(_ name: String, also: [Target.Dependency] = []) -> Target {
    tests(name, ["TestClient", "Wire", "needletail", "leash"] + also)
}

let openSSL = ["ssl", "crypto"]

let package = Package(
    name: "needletail",
    products: [
        .executable(name: "needletail", targets: ["needletail"]),
        .executable(name: "needletail-cli", targets: ["needletail-cli"]),
        .executable(name: "needletail-bench", targets: ["needletail-bench"]),
    ],
    targets: [
        // C: the system's libraries, and our own.
        .systemLibrary(name: "CLiburing", providers: [.apt(["liburing-dev"])]),
        .systemLibrary(name: "COpenSSL", providers: [.apt(["libssl-dev"])]),
        .systemLibrary(name: "CNghttp2", providers: [.apt(["libnghttp2-dev"])]),
        .systemLibrary(name: "CZlib", providers: [.apt(["zlib1g-dev"])]),
        .systemLibrary(name: "CZstd", providers: [.apt(["libzstd-dev"])]),
        .target(name: "CMachine"),
        .target(name: "CBytes"),
        .target(name: "CConsole", exclude: ["files"]),
        .target(name: "CGlibc"),
        .target(name: "CPostgres"),
        .target(name: "CCurl"),
        .target(
            name: "CScripts", cSettings: [.unsafeFlags(["-O2"])],
            linkerSettings: [.linkedLibrary(":liblua5.1.a")]),

        // The server, from the lowest module up.
        module("Machine", ["CLiburing", "CMachine"], links: [":liburing.a"]),
        module("Invariant"),
        module("Wire", ["Invariant", "CBytes"], alwaysOptimised),
        module("Keyspace", ["Invariant", "CBytes"], alwaysOptimised),
        module("Journal", ["Invariant", "Keyspace", "CBytes", "CZstd"], small, links: ["zstd"]),
        module("Identity", ["Invariant", "COpenSSL", "Wire"], small, links: ["crypto"]),
        module("TLS", ["Invariant", "COpenSSL"], small, links: openSSL),
        module("HTTP2", ["Invariant", "CNghttp2"], links: ["nghttp2"]),
        module("Compression", ["Invariant", "CZlib", "CZstd"], links: ["z", "zstd"]),
        module("Cluster", ["Keyspace"]),
        module("Engine", ["Cluster", "Machine", "CMachine", "Wire", "TLS", "COpenSSL"], small),
        module("Options", [], small),
        module("Buffers", ["Machine", "Wire", "Keyspace", "Compression"]),
        module(
            "Storage",
            ["Buffers", "Machine", "Wire", "Keyspace", "Journal", "Identity", "Options", "Cluster"]),
        module("RedisCommands", ["Storage", "Buffers", "Invariant", "CScripts"]),
        module("HTTPAPI", ["Invariant", "Wire", "Keyspace", "Identity", "Compression"]),
        module("Hooks", ["HTTPAPI", "Wire", "Keyspace", "Identity"], small),
        module("Files", ["Machine", "Wire", "COpenSSL"], links: ["crypto"]),
        module("Accounts", ["Storage", "CPostgres"]),
        module("Replication", ["Engine", "Journal", "Options"], small),
        module(
            "Node",
            [
                "RedisCommands", "HTTPAPI", "Accounts", "Replication", "TLS", "HTTP2", "CConsole",
                "Hooks", "CCurl", "Files",
            ]),
        program("needletail", ["Node", "Options", "CGlibc"]),

        // The other two programs.
        module("CLI", ["Wire", "COpenSSL"], links: openSSL),
        program("needletail-cli", ["CLI", "CGlibc"]),
        module("Bench", ["Machine", "CMachine", "COpenSSL"], links: openSSL),
        program("needletail-bench", ["Bench", "CGlibc"]),

        // For tests, benchmarks and generated pages only.
        module("Simulation", ["Journal", "Keyspace", "Cluster"]),
        module("Reference"),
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
            "write-pages", ["Options", "Wire", "Reference"], testing,
            path: "Tests/Support/write-pages"),
        .executableTarget(name: "leash", path: "Tests/Support/leash"),
        module(
            "TestClient", ["Wire", "COpenSSL", "CNghttp2", "CZlib", "CZstd"],
            // Optimised in debug builds too: it hears every byte of the black-box tests.
            testing + [.unsafeFlags(["-O"], .when(configuration: .debug))],
            links: openSSL + ["nghttp2", "z", "zstd"], path: "Tests/Support/TestClient"),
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
        tests("StorageTests", ["Storage", "TestBytes"]),
        tests("RedisCommandsTests", ["RedisCommands"]),
        tests("HTTPAPITests", ["HTTPAPI", "Reference", "TestBytes"]),
        tests("HooksTests", ["Hooks", "Identity", "Keyspace"]),
        tests("AccountsTests", ["Accounts"]),
        tests("NodeTests", ["Node"]),
        tests("OptionsTests", ["Options"]),
        tests("CLITests", ["CLI", "Wire", "TestClient", "leash", "needletail", "needletail-cli"]),
        tests("TidyTests", ["write-pages"]),
        serverTests("HTTPServerTests", also: ["COpenSSL", "CNghttp2"]),
        serverTests("RedisServerTests"),
        serverTests("LiveServerTests"),
        serverTests("NodeServerTests", also: ["HTTPAPI"]),
    ]
)

// `./dev test FILTER` names the test targets that it needs, so that the others are not built.
if let names = Context.environment["NEEDLETAIL_TEST_TARGETS"], !names.isEmpty {
    let wanted = names.split(separator: ",").map(String.init)
    package.targets.removeAll { $0.isTest && !wanted.contains($0.name) }
}
