import Glibc
import Node
import Options

/// Turns the command line into a configuration, a text to print, or an error. The node does the
/// rest.
enum Command {
    /// The process's exit status.
    static func run(_ arguments: [String]) -> Int32 {
        do throws(OptionsError) {
            let invocation = try Invocation.read(arguments, environment: variable)
            switch invocation {
            case .print(OptionsText.version):
                print(OptionsText.version + Libraries.text)
                return 0
            case .print(let text):
                print(text, terminator: "")
                return 0
            case .serve(let configuration): return Node.run(configuration)
            case .importDump(let file, let configuration):
                return Node.importDump(file, configuration)
            case .exportDump(let file, let configuration):
                return Node.exportDump(file, configuration)
            case .check(let request): return DirectoryCheck.run(request)
            case .backup(let request): return Node.backUp(request)
            case .restore(let source, let directory): return Node.restore(source, into: directory)
            case .restoreInto(let source, let request): return Node.restore(source, into: request)
            case .status(let address, let isSecure):
                return Node.printStatus(of: address, isSecure: isSecure)
            case .cert(let request):
                return CertCommand.make(
                    request, p12Password: variable("TLS_P12_PASSWORD") ?? "")
            case .token(let request): return Node.printToken(request)
            case .migrate(let url): return Node.migrate(url)
            }
        } catch {
            let line = Array("\(error)\n".utf8)
            _ = unsafe line.withUnsafeBytes { unsafe write(2, $0.baseAddress, $0.count) }
            return OptionsError.exitCode
        }
    }

    private static func variable(_ name: String) -> String? {
        guard let value = unsafe getenv(name) else { return nil }
        return unsafe String(cString: value)
    }
}
