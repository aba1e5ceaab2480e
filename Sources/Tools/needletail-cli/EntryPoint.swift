import CLI

/// Where the process begins, under the name that the package manager links as C's `main`.
///
/// The arguments come directly from `argv`. Swift would read them from /proc, which is not always
/// available.
@c(needletail_cli_main)
public func processMain(
    _ count: Int32, _ argv: UnsafeMutablePointer<UnsafeMutablePointer<CChar>?>?
) -> Int32 {
    Program.main(unsafe Arguments.read(count, argv))
}
