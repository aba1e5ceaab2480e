import Glibc

/// Prints a line to stderr, for the person who started the program.
public func printError(_ text: String) {
    let line = "needletail: \(text)\n"
    _ = unsafe write(2, line, line.utf8.count)
}
