/// The prompt: reads lines with the editor and hands them to the session, until the user quits.
struct Prompt {
    let terminal: Terminal
    var session: Session
    var history: History
    private var editor = LineEditor()
    private var keys = KeyReader()
    private var screen = Screen()

    /// How long to wait for the rest of a sequence after an escape byte.
    private static let escapeMs: Int32 = 50

    init(terminal: Terminal, session: Session, history: History) {
        self.terminal = terminal
        self.session = session
        self.history = history
    }

    mutating func run() {
        Interrupt.installHandler()
        session.topology = Topology()
        _ = session.connect()
        while let text = readEditedLine() {
            terminal.enterCommandMode()
            Interrupt.clearPending()
            let isOver = runCommands(Array(text.utf8))
            terminal.restoreMode()
            if isOver { return }
        }
    }

    /// Runs each line of the text as a command. True: the user quit.
    private mutating func runCommands(_ text: [UInt8]) -> Bool {
        let commands = CommandTokenizer.splitCommands(in: text)
        for command in commands {
            history.add(String(decoding: command, as: UTF8.self))
            switch CommandTokenizer.split(command) {
            case .openQuote, .invalid: Program.printError("Invalid argument(s)")
            case .arguments(let arguments):
                // With several commands, echo each one before its reply.
                if commands.count > 1 {
                    let isSecret = History.mayContainPassword(arguments: arguments)
                    let echo = isSecret ? Array("…".utf8) : command
                    FileIO.write(to: 1, Array(session.prompt.utf8) + echo + [10])
                }
                if session.run(arguments) == .quit { return true }
            }
        }
        return false
    }

    /// The next line; nil at the end.
    private mutating func readEditedLine() -> String? {
        editor.beginLine(history: history.lines)
        screen = Screen()
        terminal.enterRawMode()
        defer { terminal.leaveRawMode() }
        draw()
        while true {
            // Redraw only once for several keys that arrive together.
            var isStale = false
            while let key = keys.next() ?? escapeKeyAfterTimeout() {
                // `handleKey` mutates `self`, so the completion closure uses a copy of the session.
                var sessionCopy = session
                let action = editor.handleKey(key) { text in
                    guard let start = Completion.keyPrefix(in: text) else {
                        return Completion.candidates(for: text)
                    }
                    return Completion.candidates(for: text)
                        + sessionCopy.scanKeyNames(beginningWith: start).map {
                            text.dropLast(start.count) + $0
                        }
                }
                session = sessionCopy
                switch action {
                case .redraw: isStale = true
                case .bell: FileIO.write(to: 1, [7])
                case .clearScreen:
                    FileIO.write(to: 1, screen.clear())
                    isStale = true
                case .submit(let text):
                    finishLine()
                    return text
                case .interrupt:
                    finishLine()
                    editor.beginLine(history: history.lines)
                    isStale = true
                case .end:
                    finishLine()
                    return nil
                }
            }
            if isStale { draw() }
            switch terminal.read(withinMs: keys.isPending ? Self.escapeMs : -1) {
            case .bytes(let bytes): keys.feed(bytes)
            case .nothing: hasEscapeTimedOut = keys.isPending
            case .ended: return nil
            }
        }
    }

    private var hasEscapeTimedOut = false

    private mutating func escapeKeyAfterTimeout() -> Key? {
        guard hasEscapeTimedOut else { return nil }
        hasEscapeTimedOut = false
        return keys.flushPendingEscape()
    }

    private var shownPrompt: String {
        guard let search = editor.search else { return session.prompt }
        return "(\(search.isFailing ? "failing " : "")reverse-i-search)`\(search.query)': "
    }

    private mutating func draw() {
        let hint = editor.search == nil ? Completion.hint(for: editor.text) : ""
        FileIO.write(
            to: 1,
            screen.draw(
                prompt: shownPrompt, line: editor.line, cursor: editor.cursor, hint: hint,
                columns: terminal.columns))
    }

    private mutating func finishLine() {
        FileIO.write(
            to: 1,
            screen.finishLine(
                prompt: shownPrompt, line: editor.line, columns: terminal.columns))
    }
}
