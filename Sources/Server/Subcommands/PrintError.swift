import Glibc
import Options

/// Prints a line to stderr, for the person who started the program.
public func printError(_ text: String) {
    let line = "needletail: \(Redaction.message(text))\n"
    _ = unsafe write(2, line, line.utf8.count)
}
