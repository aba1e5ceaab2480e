import Glibc
import NodeAccess
import Options

/// The program: one command, the commands of standard input, or a prompt.
public enum Program {
    private static let usageError: Int32 = 64

    /// Returns the exit status.
    public static func main(_ arguments: [[UInt8]]) -> Int32 {
        let environment = { (name: String) -> String? in
            guard let text = LocalNode.environmentVariable(name) else { return nil }
            return text.isEmpty ? nil : text
        }
        var settings: Settings
        switch Settings.parse(arguments, environment: environment) {
        case .print(let text):
            FileIO.write(to: 1, Array(text.utf8))
            return 0
        case .refused(let reason):
            printError("needletail-cli: \(reason)")
            return usageError
        case .run(let read): settings = read
        }
        // Writing to a closed pipe must return an error instead of ending the process.
        signal(SIGPIPE, SIG_IGN)
        if settings.showsPassword, settings.warnsOfPassword {
            printError(
                "Warning: a password on the command line can be seen by others; use "
                    + "NEEDLETAILCLI_AUTH")
        }
        if settings.command.first.map({ $0 == Array("doctor".utf8) }) == true {
            return Doctor.run(
                settings.command.dropFirst().map { String(decoding: $0, as: UTF8.self) })
        }
        do throws(AccessFailure) {
            if !settings.namesServer { try settings.useLocalService(of: LocalNode()) }
        } catch {
            printError("\(error)")
            return 1
        }
        let terminal = Terminal()
        if settings.promptsForPassword, let terminal {
            settings.password = promptForPassword(terminal)
        }
        let format = settings.format ?? (Terminal.isOutput ? .standard : .raw)
        if settings.lastArgumentFromInput { settings.command.append(FileIO.readAll(0)) }
        if !settings.command.isEmpty { return runCommandFromArguments(settings, format: format) }
        if let kind = settings.survey {
            var survey = ServerInspector(settings)
            return survey.run(kind) ? 0 : 1
        }
        if settings.pipes {
            var session = Session(settings, format: .raw, isInteractive: false)
            guard let link = session.takeLink() else { return 1 }
            var pipe = Pipe(link, printError: printError)
            return pipe.run() ? 0 : 1
        }
        guard let terminal else { return runCommandsFromStdin(settings, format: format) }
        let path =
            environment("NEEDLETAILCLI_HISTFILE")
            ?? environment("HOME").map { $0 + "/.needletailcli_history" }
        var prompt = Prompt(
            terminal: terminal, session: Session(settings, format: format, isInteractive: true),
            history: History(path: path))
        prompt.run()
        return 0
    }

    static func printError(_ text: String) {
        FileIO.write(to: 2, Array((Redaction.message(text) + "\n").utf8))
    }

    private static func promptForPassword(_ terminal: Terminal) -> String {
        FileIO.write(to: 2, Array("Please input password: ".utf8))
        terminal.disableEcho()
        defer { terminal.restoreMode() }
        let line = readLine(strippingNewline: true) ?? ""
        printError("")
        return line
    }

    /// Runs the command from the command line, as often as requested.
    private static func runCommandFromArguments(_ settings: Settings, format: ReplyText.Format)
        -> Int32
    {
        var session = Session(settings, format: format, isInteractive: false)
        var status: Int32 = 0
        var turn = 0
        while settings.times < 0 || turn < settings.times {
            if turn > 0, settings.pauseMs > 0 { _ = Watch.pause(ms: settings.pauseMs) }
            if session.run(settings.command) == .failed {
                status = 1
                if settings.stopsAtError || !session.isConnected { break }
            }
            turn += 1
        }
        return status
    }

    /// Runs one command per input line, and skips empty lines. An invalid line is an error, but
    /// does not end the run.
    private static func runCommandsFromStdin(_ settings: Settings, format: ReplyText.Format)
        -> Int32
    {
        // `watch` is off here: it never ends, so the next line would never run.
        var session = Session(settings, format: format, isInteractive: false, watches: false)
        var status: Int32 = 0
        var unread: [UInt8] = []
        var piece = [UInt8](repeating: 0, count: 1 << 16)
        var hasEnded = false
        while !hasEnded {
            let count = unsafe read(0, &piece, piece.count)
            if count < 0, errno == EINTR { continue }
            hasEnded = count <= 0
            if count > 0 { unread += piece[..<count] }
            var lines = unread.split(
                separator: 0x0A, omittingEmptySubsequences: false
            ).map { Array($0) }
            unread = hasEnded ? [] : lines.removeLast()
            for line in lines {
                switch CommandTokenizer.split(line) {
                case .arguments(let arguments) where arguments.isEmpty: continue
                case .arguments(let arguments):
                    guard session.run(arguments) == .failed else { continue }
                    guard session.isConnected else { return 1 }
                case .openQuote, .invalid: printError("Invalid argument(s)")
                }
                status = 1
                if settings.stopsAtError { return 1 }
            }
        }
        return status
    }
}
