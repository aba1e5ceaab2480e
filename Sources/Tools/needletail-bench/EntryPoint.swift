import Bench

/// Where the process begins, under the name that the package manager links as C's `main`.
///
/// The arguments come directly from `argv`: see Sources/Server/needletail/EntryPoint.swift.
@c(needletail_bench_main)
public func processMain(
    _ count: Int32, _ argv: UnsafeMutablePointer<UnsafeMutablePointer<CChar>?>?
) -> Int32 {
    Bench.main(unsafe Arguments.read(count, argv))
}
