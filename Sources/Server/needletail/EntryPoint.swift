import Program
import ShippedFeatures

/// Where the process begins, under the name that the package manager links as C's `main`.
///
/// Swift's own entry points run on the main actor. That links its concurrency runtime and
/// libdispatch: 0.7 MB that this executable never uses, because it has its own threads.
///
/// The arguments come directly from `argv`. Swift looks for them next to the environment, and finds
/// none if a preloaded library (such as a monitoring agent) has moved the environment with
/// `setenv`.
@c(needletail_main)
public func processMain(
    _ count: Int32, _ argv: UnsafeMutablePointer<UnsafeMutablePointer<CChar>?>?
) -> Int32 {
    Program.main(features: shippedFeatures, arguments: unsafe arguments(count, argv))
}

/// The arguments after the program's name.
private func arguments(
    _ count: Int32, _ argv: UnsafeMutablePointer<UnsafeMutablePointer<CChar>?>?
) -> [String] {
    guard let argv = unsafe argv else { return [] }
    return (1..<max(1, Int(count))).compactMap { index in
        unsafe argv[index].map { unsafe String(cString: $0) }
    }
}
