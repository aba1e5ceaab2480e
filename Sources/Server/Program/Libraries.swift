import CLiburing
import CNghttp2
import COpenSSL
import CScripts
import CZlib
import CZstd
import Glibc

/// The libraries of this process, for `--version`. An operator compares them with a security
/// advisory, so each shared library reports its own version: the system may have updated it.
enum Libraries {
    /// One line for each library: its name, its version and how it is linked.
    static var text: String {
        let lines = unsafe [
            versionLine(
                name: "OpenSSL", version: OpenSSL_version(OPENSSL_VERSION_STRING),
                file: "libcrypto.so.3"),
            versionLine(
                name: "nghttp2", version: nghttp2_version(0).pointee.version_str,
                file: "libnghttp2.so.14"),
            versionLine(name: "zlib", version: zlibVersion(), file: "libz.so.1"),
            versionLine(name: "zstd", version: ZSTD_versionString(), file: "libzstd.so.1"),
            "\(String(cString: script_lua_release())) (static)",
            "liburing \(String(cString: nt_liburing_version())) (static)",
            curlVersionLine(), postgresVersionLine(),
        ]
        return lines.joined(separator: "\n")
    }

    /// The same code is linked in both ways, so only the loader knows which one this is. Call this
    /// before libcurl or libpq is loaded: they bring the same shared libraries.
    private static func versionLine(name: String, version: UnsafePointer<CChar>, file: String)
        -> String
    {
        let isShared = unsafe dlopen(file, RTLD_LAZY | RTLD_NOLOAD) != nil
        return "\(name) \(unsafe String(cString: version)) (\(isShared ? "shared" : "static"))"
    }

    private static func curlVersionLine() -> String {
        typealias Version = @convention(c) () -> UnsafePointer<CChar>
        guard let library = unsafe dlopen("libcurl.so.4", RTLD_LAZY),
            let function = unsafe dlsym(library, "curl_version")
        else { return "libcurl is not installed" }
        // The text begins like "libcurl/7.88.1 OpenSSL/3.0.17".
        let text = unsafe String(cString: unsafeBitCast(function, to: Version.self)())
        let version = text.dropFirst("libcurl/".count).prefix { $0 != " " }
        return "libcurl \(version) (shared, loaded when needed)"
    }

    private static func postgresVersionLine() -> String {
        typealias Version = @convention(c) () -> Int32
        guard let library = unsafe dlopen("libpq.so.5", RTLD_LAZY),
            let function = unsafe dlsym(library, "PQlibVersion")
        else { return "libpq is not installed" }
        let number = unsafe unsafeBitCast(function, to: Version.self)()
        return "libpq \(number / 10_000).\(number % 10_000) (shared, loaded when needed)"
    }
}
