import Testing

private let features = Tree.names(in: "Sources/Features").filter { $0 != "README.md" }

/// Who may import whom. Arrows point one way: protocols know nothing of the store, the store
/// nothing of protocols, and both nothing of the kernel; the runtime knows no server above it. Any module may
/// import `Safety`. A feature may import `FeatureKit`, and needs a row only for more.
private let arrows: [String: Set<String>] = [
    "Machine": ["CLiburing", "CMachine", "Glibc", "Synchronization"],
    "Safety": ["Glibc", "Synchronization"],
    "Pools": ["Synchronization"],
    "Wire": ["CBytes", "Glibc"],
    "Keyspace": ["CBytes", "Glibc", "Synchronization"],
    "Journal": ["Keyspace", "CBytes", "CZstd", "Glibc"],
    "Identity": ["Wire", "COpenSSL", "Glibc"],
    "TLS": ["COpenSSL", "CMeter", "Glibc"],
    "HTTP2": ["CNghttp2", "Glibc"],
    "Compression": ["CZlib", "CZstd", "Glibc"],
    "Cluster": ["Keyspace", "Glibc"],
    "Engine": ["Cluster", "Identity", "Machine", "Wire", "TLS", "COpenSSL", "CMachine", "Glibc"],
    "Options": [],
    "NodeAccess": ["Machine", "Options", "COpenSSL", "Glibc"],
    "Reference": [],
    "Buffers": ["Pools", "Machine", "Wire", "Keyspace", "Compression", "Synchronization"],
    "Storage": [
        "Pools", "Buffers", "Machine", "Wire", "Keyspace", "Journal", "Identity", "Options",
        "Cluster",
        "Glibc", "Synchronization",
    ],
    "RedisCommands": [
        "Pools", "Storage", "Buffers", "Machine", "Wire", "Keyspace", "Journal",
        "CScripts",
        "Glibc", "Synchronization",
    ],
    "HTTPAPI": ["Wire", "Keyspace", "Identity", "Compression"],
    "Hooks": ["Pools", "HTTPAPI", "Wire", "Keyspace", "Identity"],
    "Pusher": ["Pools", "Wire", "Keyspace", "Identity", "Options", "COpenSSL"],
    "Accounts": [
        "Pools", "Storage", "Machine", "Wire", "Keyspace", "Identity", "Options", "CPostgres",
        "CCurl", "Glibc", "Synchronization",
    ],
    "Files": ["Pools", "Machine", "Wire", "COpenSSL", "Glibc", "Synchronization"],
    "Replication": [
        "Cluster", "Engine", "Journal", "Keyspace", "Machine", "NodeAccess", "Options", "Glibc",
        "Synchronization",
    ],
    "HookDelivery": [
        "Pools", "Hooks", "Accounts", "Replication", "Storage", "HTTPAPI", "Buffers", "Cluster",
        "Identity",
        "Keyspace", "Machine", "Options", "Wire", "Pusher", "CCurl", "Glibc", "Synchronization",
    ],
    "Outbox": [
        "Accounts", "HTTPAPI", "Cluster", "Keyspace", "Machine", "Options", "Wire", "Glibc",
        "Synchronization",
    ],
    "Monitoring": [
        "Pools", "Storage", "Replication", "Files", "Hooks", "Buffers", "Cluster", "Keyspace",
        "Machine",
        "Wire", "Glibc", "Synchronization",
    ],
    "ShardRuntime": [
        "Accounts", "Buffers", "Cluster", "Compression", "Files", "Glibc", "HTTP2", "HTTPAPI",
        "HookDelivery", "Hooks", "Identity", "Journal", "Keyspace", "Machine", "Monitoring",
        "Options", "Pools", "Replication", "Storage", "Synchronization", "TLS", "Wire",
    ],
    "Live": [
        "Accounts", "Buffers", "Cluster", "HTTP2", "HTTPAPI", "HookDelivery", "Identity",
        "Keyspace", "Machine", "Monitoring", "Options", "Pools", "Replication", "ShardRuntime",
        "Storage", "Synchronization", "Wire",
    ],
    "HTTPServer": [
        "Accounts", "Buffers", "Cluster", "Compression", "Glibc", "HTTP2", "HTTPAPI",
        "HookDelivery", "Identity", "Keyspace", "Live", "Machine", "Monitoring", "Options", "Pools",
        "Replication", "ShardRuntime", "Storage", "Synchronization", "Wire",
    ],
    "RedisServer": [
        "Accounts", "Buffers", "Cluster", "Glibc", "HTTPAPI", "Identity", "Journal", "Keyspace",
        "Machine", "Monitoring", "Options", "Pools", "RedisCommands", "Replication", "ShardRuntime",
        "Storage", "Synchronization", "Wire",
    ],
    "OutboxRunner": [
        "Cluster", "HTTPAPI", "Keyspace", "Machine", "Monitoring", "Options", "Outbox",
        "Replication", "ShardRuntime", "Storage", "Wire",
    ],
    "FileServer": [
        "Accounts", "Buffers", "Cluster", "Files", "Glibc", "HTTPAPI", "HTTPServer", "Identity",
        "Keyspace", "Machine", "Monitoring", "Options", "Pools", "Replication", "ShardRuntime",
        "Storage", "TLS", "Wire",
    ],
    "DurableStreams": [
        "Accounts", "Buffers", "Cluster", "HTTPAPI", "HTTPServer", "Keyspace", "Live", "Monitoring",
        "Pools", "ShardRuntime", "Storage", "Wire",
    ],
    "Sockets": [
        "Accounts", "Buffers", "Cluster", "HTTPAPI", "HTTPServer", "HookDelivery", "Identity",
        "Keyspace", "Live", "Machine", "Monitoring", "Options", "Pools", "Pusher", "Replication",
        "ShardRuntime", "Storage", "Wire",
    ],
    "AdminAPI": [
        "Accounts", "CConsole", "Cluster", "Files", "HTTPAPI", "HTTPServer",
        "HookDelivery", "Hooks", "Identity", "Journal", "Keyspace", "Live", "Machine", "Monitoring",
        "Options", "Replication", "ShardRuntime", "Storage", "Synchronization", "Wire",
    ],
    "Node": [
        "Accounts", "Buffers", "FeatureKit", "Files", "Glibc", "HTTP2", "HTTPAPI", "HookDelivery",
        "Hooks", "Journal", "Keyspace", "Machine", "Monitoring", "Options", "Pusher", "Replication",
        "ShardRuntime", "Storage", "Synchronization", "Wire",
    ],
    "Subcommands": [
        "Replication", "Accounts", "Storage", "Files", "Hooks", "HTTPAPI", "Machine", "Keyspace",
        "Journal", "Identity", "TLS", "Cluster", "Options", "Wire", "Glibc",
    ],
    "FeatureKit": [
        "Accounts", "Buffers", "Cluster", "HTTPAPI", "HTTPServer", "Identity", "Keyspace", "Live",
        "Machine", "Monitoring", "Options", "Pools", "ShardRuntime", "Storage", "Synchronization",
        "TLS", "Wire",
    ],
    "Program": [
        "FeatureKit", "Node", "Subcommands", "Machine", "Options", "Glibc", "CLiburing", "CNghttp2",
        "COpenSSL", "CScripts", "CZlib", "CZstd", "NodeAccess",
    ],
    "ShippedFeatures": Set(features + ["FeatureKit", "RedisServer"]),
    "needletail": ["Program", "ShippedFeatures"],
    "CLI": ["Wire", "NodeAccess", "Options", "COpenSSL", "Glibc"],
    "needletail-cli": ["CLI", "Glibc"],
    "Bench": [
        "Machine", "NodeAccess", "Options", "COpenSSL", "CMachine", "Glibc", "Synchronization",
    ],
    "needletail-bench": ["Bench", "Glibc"],
    "Simulation": ["Keyspace", "Journal", "Cluster", "Glibc"],
]

/// Modules that are values in, verdict out. They import Glibc for memory and text, so what would
/// be a clock, randomness, the environment or a socket is looked for by name.
private let pure = Tree.names(in: "Sources/Core") + ["Simulation"]

private let impure = [
    "clock_gettime(", "gettimeofday(", "getrandom(", "getentropy(", "arc4random", "getenv(",
    "socket(", "fopen(", "openat(", "usleep(", "nanosleep(", "pthread_create(",
    "SystemRandomNumberGenerator", "ContinuousClock", "SuspendingClock", ".random(in",
]

/// The module named by an `import` line, whatever its attributes and access level.
func imported(_ line: Substring) -> String? {
    let words = line.split(separator: " ")
    guard let keyword = words.firstIndex(of: "import"), keyword + 1 < words.count else {
        return nil
    }
    let levels: Set<Substring> = ["public", "package", "internal", "fileprivate", "private"]
    for word in words[..<keyword] where !levels.contains(word) && !word.hasPrefix("@") {
        return nil
    }
    let kinds: Set<Substring> = ["struct", "class", "enum", "protocol", "func", "var", "let"]
    let name = words[(keyword + 1)...].drop { kinds.contains($0) }.first ?? ""
    return name.split(separator: ".").first.map(String.init)
}

@Suite("Arrows between modules") struct ArrowTests {
    @Test func `every import follows the arrows`() {
        #expect(arrows.keys.filter { Tree.modules[$0] == nil } == [])
        for (module, folder) in Tree.modules {
            for path in Tree.files(below: folder, endingIn: [".swift"]) {
                var allowed = arrows[module]
                if features.contains(module) { allowed = (allowed ?? []).union(["FeatureKit"]) }
                #expect(allowed != nil, "\(module) has no row in ArrowTests.swift")
                // What is indented is a sample of other code.
                for line in Tree.lines(path) where !line.hasPrefix(" ") {
                    guard let name = imported(line), name != "Safety", let allowed else { continue }
                    #expect(allowed.contains(name), "\(path): \(module) may not import \(name)")
                }
            }
        }
    }

    @Test func `pure modules reach for no clock, randomness, environment or socket`() throws {
        for module in pure {
            for path in Tree.files(below: try #require(Tree.modules[module]), endingIn: [".swift"])
            {
                for line in Tree.lines(path) where !line.drop(while: { $0 == " " }).hasPrefix("//")
                {
                    #expect(impure.filter { Tree.has(line, $0) } == [], "\(path)")
                }
            }
        }
    }

    @Test(
        arguments: [
            ("import Wire", "Wire"), ("public import Wire", "Wire"), ("@testable import A", "A"),
            ("@_exported public import B", "B"), ("import struct Wire.Bytes", "Wire"),
            ("    internal import C", "C"), ("// import Wire", nil),
            ("let words = import Wire", nil), ("importWire", nil),
        ] as [(Substring, String?)])
    func `an import line is known for what it is`(_ line: Substring, _ module: String?) {
        #expect(imported(line) == module)
    }
}
