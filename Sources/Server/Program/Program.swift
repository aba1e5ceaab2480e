public import FeatureKit
import Glibc
import Machine
import Node
import NodeAccess
import Options
import Subcommands

/// A whole server: it reads the command line, and runs a node or a subcommand.
public enum Program {
    /// Runs a server with these features, and ends the process.
    public static func main(
        features: [any Feature.Type], arguments: [String] = Array(CommandLine.arguments.dropFirst())
    ) -> Never {
        // Unfinished work, such as a shard that a drain cut short, ends with the process.
        exit(run(arguments, features: features))
    }

    /// The process's exit status.
    private static func run(_ arguments: [String], features: [any Feature.Type]) -> Int32 {
        do {
            let declarations = try Declarations(of: features)
            let service = ServiceSettings.find(
                for: arguments, environment: SystemInfo.environment)
            if let notice = service.notice { printError(notice) }
            let invocation = try Invocation.parse(arguments, declared: declarations.options) {
                SystemInfo.environment($0) ?? service[$0]
            }
            if let url = nodeThatGetsCredential(in: invocation), url.isFromSettings {
                try service.verifyPortOwner(host: url.address.host, port: url.address.port)
            }
            return try run(invocation, declarations, service: service)
        } catch let error as OptionsError {
            let line = "\(error)\n"
            _ = unsafe write(2, line, line.utf8.count)
            return OptionsError.exitCode
        } catch {
            printError("\(error)")
            return 1
        }
    }

    private static func nodeThatGetsCredential(in invocation: Invocation) -> NodeURL? {
        switch invocation {
        case .backup(let request): if case .node(let url) = request.source { url } else { nil }
        case .importNotifications(let request): request.node
        default: nil
        }
    }

    private static func run(
        _ invocation: Invocation, _ declarations: Declarations, service: ServiceSettings
    ) throws -> Int32 {
        switch invocation {
        case .print(OptionsText.version):
            print(OptionsText.version + Libraries.text)
            return 0
        case .print(let text):
            print(text, terminator: "")
            return 0
        case .serve(let configuration):
            let log = Logger(configuration)
            warnOfIgnoredVariables(declared: declarations.options, log: log)
            return try Node.run(configuration, features: declarations, log: log)
        case .importDump(let file, let configuration):
            return try DumpCommand.importDump(
                from: file, configuration: configuration, log: Logger(configuration))
        case .importNotifications(let request): return try NotificationImport.run(request)
        case .exportDump(let file, let configuration):
            return try DumpCommand.exportDump(
                to: file, configuration: configuration, log: Logger(configuration))
        case .check(let request): return try CheckCommand.run(request)
        case .backup(let request): return try BackupCommand.run(request)
        case .restore(let source, let path): return try RestoreCommand.run(source, into: path)
        case .restoreInto(let source, let node): return try RestoreCommand.run(source, into: node)
        case .status(let url):
            return StatusCommand.run(url) { adminToken(for: url, service: service) }
        case .cert(let request):
            return try CertCommand.run(
                request, p12Password: SystemInfo.environment("TLS_P12_PASSWORD") ?? "")
        case .token(let request): return TokenCommand.run(request)
        case .migrate(let accounts, let outbox):
            return try MigrateCommand.run(accounts: accounts, outbox: outbox)
        }
    }

    /// Call it before the node turns core dumps off. Afterwards only root may read the list.
    private static func warnOfIgnoredVariables(declared: [Option], log: Logger) {
        let entries = ((try? FileBytes.read("/proc/self/environ")) ?? []).split(separator: 0)
        let names = entries.map { entry in
            String(decoding: entry.prefix { $0 != UInt8(ascii: "=") }, as: UTF8.self)
        }
        let ignored = UnknownOption.findVariables(
            among: names, declared: declared, environment: SystemInfo.environment)
        for (name, reason) in ignored {
            log.warn("variable ignored", ("name", name), ("hint", reason))
        }
    }

    /// Signs as `backup` does. No token goes to a URL that somebody typed, or to a stranger's port.
    private static func adminToken(for url: NodeURL, service: ServiceSettings) -> TokenRequest? {
        let backup = try? Invocation.parse(["backup", "-"]) {
            SystemInfo.environment($0) ?? service[$0]
        }
        guard url.isFromSettings, case .backup(let request)? = backup,
            (try? service.verifyPortOwner(host: url.address.host, port: url.address.port)) != nil
        else { return nil }
        return request.token
    }
}
