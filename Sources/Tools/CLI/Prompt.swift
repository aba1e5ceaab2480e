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
        Interrupt.listen()
        session.topology = Topology()
        _ = session.connect()
        while let text = line() {
            terminal.enterWaiting()
            Interrupt.forget()
            let isOver = runCommands(Array(text.utf8))
            terminal.restore()
            if isOver { return }
        }
    }

    /// Runs each line of the text as a command. True: the user quit.
    private mutating func runCommands(_ text: [UInt8]) -> Bool {
        let commands = Words.commands(in: text)
        for command in commands {
            history.add(String(decoding: command, as: UTF8.self))
            switch Words.split(command) {
            case .open, .wrong: Program.printError("Invalid argument(s)")
            case .words(let words):
                // With several commands, echo each one before its reply.
                if commands.count > 1 {
                    Files.write(1, Array(session.prompt.utf8) + command + [10])
                }
                if session.run(words) == .quit { return true }
            }
        }
        return false
    }

    /// The next line; nil at the end.
    private mutating func line() -> String? {
        editor.begin(history: history.lines)
        screen = Screen()
        terminal.enterEditing()
        defer { terminal.leaveEditing() }
        draw()
        while true {
            // Redraw only once for several keys that arrive together.
            var isStale = false
            while let key = keys.next() ?? settled() {
                // `press` mutates `self`, so the completion closure uses a copy of the session.
                var asked = session
                let action = editor.press(key) { text in
                    guard let start = Completion.beginningOfKey(in: text) else {
                        return Completion.candidates(for: text)
                    }
                    return Completion.candidates(for: text)
                        + asked.names(beginningWith: start).map { text.dropLast(start.count) + $0 }
                }
                session = asked
                switch action {
                case .redraw: isStale = true
                case .bell: Files.write(1, [7])
                case .clearScreen:
                    Files.write(1, screen.clear())
                    isStale = true
                case .submit(let text):
                    leave()
                    return text
                case .interrupt:
                    leave()
                    editor.begin(history: history.lines)
                    isStale = true
                case .end:
                    leave()
                    return nil
                }
            }
            if isStale { draw() }
            switch terminal.read(withinMs: keys.isPending ? Self.escapeMs : -1) {
            case .bytes(let bytes): keys.feed(bytes)
            case .nothing: isEscapeOver = keys.isPending
            case .ended: return nil
            }
        }
    }

    private var isEscapeOver = false

    private mutating func settled() -> Key? {
        guard isEscapeOver else { return nil }
        isEscapeOver = false
        return keys.settle()
    }

    private var shownPrompt: String {
        guard let search = editor.search else { return session.prompt }
        return "(\(search.isFailing ? "failing " : "")reverse-i-search)`\(search.query)': "
    }

    private mutating func draw() {
        let hint = editor.search == nil ? Completion.hint(for: editor.text) : ""
        Files.write(
            1,
            screen.draw(
                prompt: shownPrompt, line: editor.line, cursor: editor.cursor, hint: hint,
                columns: terminal.columns))
    }

    private mutating func leave() {
        Files.write(
            1,
            screen.leave(
                prompt: shownPrompt, line: editor.line, columns: terminal.columns))
    }
}
