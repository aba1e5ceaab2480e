// swift-tools-version: 6.2

import PackageDescription

/// What every module of ours is compiled with. The arrows between modules are listed in
/// docs/ARCHITECTURE.md; `Tests/TidyTests` reads the `import` lines and fails on another.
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

/// Tests of the real binary over real sockets. There are four such targets, because the compiler reads
/// all files of a target for each file that it compiles.
func serverTests(_ name: String, also: [Target.Dependency] = []) -> Target {
    .testTarget(
        name: name, dependencies: ["TestClient", "Wire", "needletail", "leash"] + also,
        swiftSettings: testing)
}

let package = Package(
    name: "needletail",
    products: [
        .executable(name: "needletail", targets: ["needletail"]),
        .executable(name: "needletail-cli", targets: ["needletail-cli"]),
        .executable(name: "needletail-bench", targets: ["needletail-bench"]),
    ],
    targets: [
        .systemLibrary(name: "CLiburing", providers: [.apt(["liburing-dev"])]),
        .systemLibrary(name: "COpenSSL", providers: [.apt(["libssl-dev"])]),
        .systemLibrary(name: "CNghttp2", providers: [.apt(["libnghttp2-dev"])]),
        .systemLibrary(name: "CZlib", providers: [.apt(["zlib1g-dev"])]),
        .systemLibrary(name: "CZstd", providers: [.apt(["libzstd-dev"])]),
        .target(name: "CMachine"),
        .target(name: "CConsole", exclude: ["files"]),
        .target(name: "CGlibc"),
        .target(name: "CPostgres"),
        .target(
            name: "CScripts", cSettings: [.unsafeFlags(["-O2"])],
            linkerSettings: [.linkedLibrary(":liblua5.1.a")]),
        .target(
            name: "Machine", dependencies: ["CLiburing", "CMachine"], exclude: ["README.md"],
            swiftSettings: strict,
            linkerSettings: [.linkedLibrary(":liburing.a")]),
        .target(name: "Invariant", swiftSettings: strict),
        .target(
            name: "Wire", dependencies: ["Invariant"],
            exclude: [
                "HTTP/README.md", "JSON/README.md", "RESP/README.md", "RESP/Commands/README.md",
                "WebSocket/README.md",
            ],
            swiftSettings: alwaysOptimised),
        .target(name: "CKeyspace"),
        .target(
            name: "Keyspace", dependencies: ["Invariant", "CKeyspace"],
            exclude: ["README.md", "Collections/README.md"],
            swiftSettings: alwaysOptimised),
        .target(name: "CJournal"),
        .target(
            name: "Journal", dependencies: ["Invariant", "Keyspace", "CJournal", "CZstd"],
            exclude: ["README.md", "RDB/README.md"], swiftSettings: small,
            linkerSettings: [.linkedLibrary("zstd")]),
        .target(
            name: "Cluster", dependencies: ["Keyspace"], exclude: ["README.md"],
            swiftSettings: strict),
        .target(
            name: "Engine",
            dependencies: ["Cluster", "Machine", "CMachine", "Wire", "TLS", "COpenSSL"],
            exclude: ["README.md"], swiftSettings: small),
        .target(
            name: "Simulation", dependencies: ["Journal", "Keyspace", "Cluster"],
            exclude: ["README.md"], swiftSettings: strict),
        .target(
            name: "Identity", dependencies: ["Invariant", "COpenSSL", "Wire"],
            exclude: ["README.md"],
            swiftSettings: small, linkerSettings: [.linkedLibrary("crypto")]),
        .target(
            name: "TLS", dependencies: ["Invariant", "COpenSSL"], exclude: ["README.md"],
            swiftSettings: small,
            // In this order: the one needs the other.
            linkerSettings: [.linkedLibrary("ssl"), .linkedLibrary("crypto")]),
        .target(
            name: "HTTP2", dependencies: ["Invariant", "CNghttp2"], exclude: ["README.md"],
            swiftSettings: strict, linkerSettings: [.linkedLibrary("nghttp2")]),
        .target(
            name: "Compression", dependencies: ["Invariant", "CZlib", "CZstd"],
            exclude: ["README.md"],
            swiftSettings: strict,
            linkerSettings: [.linkedLibrary("z"), .linkedLibrary("zstd")]),
        .target(name: "Options", exclude: ["README.md"], swiftSettings: small),
        .target(
            name: "Buffers", dependencies: ["Machine", "Wire", "Keyspace", "Compression"],
            exclude: ["README.md"], swiftSettings: strict),
        .target(
            name: "Storage",
            dependencies: [
                "Buffers", "Machine", "Wire", "Keyspace", "Journal", "Identity", "Options",
                "Cluster",
            ],
            exclude: ["README.md"], swiftSettings: strict),
        .target(
            name: "RedisCommands",
            dependencies: [
                "Storage", "Buffers", "Machine", "Invariant", "Wire", "Keyspace", "Journal",
                "CScripts",
            ],
            exclude: ["README.md"], swiftSettings: strict),
        .target(
            name: "HTTPAPI",
            dependencies: ["Invariant", "Wire", "Keyspace", "Identity", "Compression"],
            exclude: ["README.md"], swiftSettings: strict),
        .target(
            name: "Accounts",
            dependencies: [
                "Storage", "Machine", "Wire", "Keyspace", "Identity", "Options", "CPostgres",
            ],
            exclude: ["README.md"], swiftSettings: strict),
        .target(
            name: "Node",
            dependencies: [
                "RedisCommands", "Storage",
                "Buffers",
                "Machine", "Wire", "Keyspace", "Journal", "Identity", "Options", "TLS", "HTTP2",
                "Cluster", "Engine", "Compression", "HTTPAPI", "CConsole", "Accounts", "CScripts",
            ],
            exclude: [
                "README.md", "Accounts/README.md", "Cluster/README.md", "Durability/README.md",
                "HTTP/README.md", "Mail/README.md", "Operations/README.md",
                "RESP/Collections/README.md", "RESP/README.md", "RESP/Scripts/README.md",
                "RESP/Server/README.md", "Shard/README.md",
                "Store/README.md", "Streams/README.md", "TLS/README.md", "Tables/README.md",
                "Transport/README.md", "WebSocket/README.md",
            ],
            swiftSettings: strict),
        .target(name: "Reference", exclude: ["README.md"], swiftSettings: strict),
        .executableTarget(
            name: "needletail", dependencies: ["Node", "Options", "CGlibc"], swiftSettings: strict),
        .target(
            name: "CLI", dependencies: ["Wire", "COpenSSL"], exclude: ["README.md"],
            swiftSettings: strict,
            linkerSettings: [.linkedLibrary("ssl"), .linkedLibrary("crypto")]),
        .executableTarget(
            name: "needletail-cli", dependencies: ["CLI", "CGlibc"], swiftSettings: strict),
        .target(
            name: "Bench", dependencies: ["Machine", "CMachine", "COpenSSL"],
            exclude: ["Load/README.md"],
            swiftSettings: strict,
            linkerSettings: [.linkedLibrary("ssl"), .linkedLibrary("crypto")]),
        .executableTarget(
            name: "needletail-bench", dependencies: ["Bench", "CGlibc"], swiftSettings: strict),
        .executableTarget(
            name: "keyspace-bench", dependencies: ["Keyspace"], path: "Benchmarks/Keyspace",
            swiftSettings: strict),
        .executableTarget(
            name: "journal-bench", dependencies: ["Journal", "Keyspace", "Simulation"],
            path: "Benchmarks/Journal", swiftSettings: testing),
        .executableTarget(
            name: "function-counts", dependencies: ["Wire", "Keyspace", "Journal", "Simulation"],
            path: "Benchmarks/Functions", exclude: ["run", "thresholds"], swiftSettings: testing),
        .executableTarget(
            name: "journal-soak", dependencies: ["Simulation"], path: "Tests/JournalSoak",
            swiftSettings: testing),
        .executableTarget(
            name: "cluster-soak", dependencies: ["Cluster", "Simulation"],
            path: "Tests/ClusterSoak", swiftSettings: testing),
        .executableTarget(
            name: "crash-probe", dependencies: ["CMachine", "Machine"], path: "Tests/CrashProbe",
            swiftSettings: strict),
        .executableTarget(
            name: "write-pages", dependencies: ["Options", "Wire", "Reference"],
            path: "Tests/Support/write-pages", swiftSettings: testing),
        .executableTarget(name: "leash", path: "Tests/Support/leash"),
        .target(
            name: "TestClient", dependencies: ["Wire", "COpenSSL", "CNghttp2", "CZlib", "CZstd"],
            path: "Tests/TestClient",
            exclude: ["README.md"],
            // Optimised in debug builds too: it hears every byte of the black-box tests.
            swiftSettings: testing + [.unsafeFlags(["-O"], .when(configuration: .debug))],
            linkerSettings: [
                .linkedLibrary("ssl"), .linkedLibrary("crypto"),
                .linkedLibrary("nghttp2"), .linkedLibrary("z"),
                .linkedLibrary("zstd"),
            ]),
        .target(
            name: "FaultyServer", dependencies: ["Machine", "CMachine"],
            path: "Tests/FaultyServer", swiftSettings: testing),
        .testTarget(
            name: "BenchTests", dependencies: ["Bench", "FaultyServer", "TestClient"],
            swiftSettings: testing),
        .testTarget(
            name: "MachineTests", dependencies: ["Machine", "crash-probe"], swiftSettings: testing),
        .testTarget(name: "WireTests", dependencies: ["Wire"], swiftSettings: testing),
        .testTarget(
            name: "ClusterTests", dependencies: ["Cluster", "Simulation"], exclude: ["flaws.txt"],
            swiftSettings: testing),
        .testTarget(
            name: "EngineTests", dependencies: ["Engine", "Machine", "TLS"], swiftSettings: testing),
        .testTarget(name: "KeyspaceTests", dependencies: ["Keyspace"], swiftSettings: testing),
        .testTarget(
            name: "JournalTests",
            dependencies: ["Journal", "Keyspace", "Simulation", "TestClient", "leash"],
            swiftSettings: testing),
        .testTarget(
            name: "TLSTests", dependencies: ["TLS", "COpenSSL"], swiftSettings: testing),
        .testTarget(
            name: "HTTP2Tests", dependencies: ["HTTP2", "CNghttp2", "TestClient"],
            swiftSettings: testing),
        .testTarget(
            name: "CompressionTests", dependencies: ["Compression", "TestClient"],
            swiftSettings: testing),
        .testTarget(
            name: "IdentityTests", dependencies: ["Identity", "Wire"], swiftSettings: testing),
        .target(
            name: "TestBytes", dependencies: ["Wire"], path: "Tests/Support/TestBytes",
            swiftSettings: testing),
        .testTarget(
            name: "HTTPAPITests", dependencies: ["HTTPAPI", "Reference", "TestBytes"],
            swiftSettings: testing),
        .testTarget(name: "AccountsTests", dependencies: ["Accounts"], swiftSettings: testing),
        .testTarget(
            name: "NodeTests",
            dependencies: [
                "Node", "Storage", "Wire", "Keyspace", "Identity", "Machine",
                "Options", "TLS",
            ],
            swiftSettings: testing),
        .testTarget(
            name: "StorageTests",
            dependencies: ["TestBytes", "Storage", "Buffers", "Keyspace", "Identity"],
            swiftSettings: testing),
        .testTarget(
            name: "RedisCommandsTests", dependencies: ["RedisCommands", "Keyspace", "Machine"],
            swiftSettings: testing),
        .testTarget(name: "OptionsTests", dependencies: ["Options"], swiftSettings: testing),
        .testTarget(
            name: "CLITests",
            dependencies: ["CLI", "Wire", "TestClient", "leash", "needletail", "needletail-cli"],
            swiftSettings: testing),
        .testTarget(
            name: "TidyTests", dependencies: ["write-pages"],
            swiftSettings: testing),
        serverTests("HTTPServerTests", also: ["COpenSSL", "CNghttp2"]),
        serverTests("RedisServerTests"),
        serverTests("LiveServerTests"),
        serverTests("NodeServerTests"),
    ]
)

// `./dev test FILTER` names the test targets that it needs, so that the others are not built.
if let names = Context.environment["NEEDLETAIL_TEST_TARGETS"], !names.isEmpty {
    let wanted = names.split(separator: ",").map(String.init)
    package.targets.removeAll { $0.isTest && !wanted.contains($0.name) }
}
