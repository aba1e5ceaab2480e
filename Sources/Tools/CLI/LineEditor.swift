/// Edits the input line: takes keys and returns actions. It does no I/O.
///
/// Positions count characters as people see them, so a letter with its accents or an emoji of
/// several scalars is one step.
struct LineEditor {
    enum Action: Equatable {
        /// The line may look different now.
        case redraw
        /// The line is complete.
        case submit(String)
        /// The user cancelled the line (Ctrl-C).
        case interrupt
        /// End of input (Ctrl-D on an empty line).
        case end
        case clearScreen
        case bell
    }

    private(set) var line: [Character] = []
    private(set) var cursor = 0
    /// The history search, while one is active.
    private(set) var search: Search?

    private var history: [String]
    /// The index of the history line that is shown. One past the last means the new line.
    private var historyIndex: Int
    private var draft: [Character] = []
    private var killed: [Character] = []
    private var lastKilled = false
    private var completing: Completing?

    struct Search: Equatable {
        var query = ""
        var found: Int?
        var before: [Character]
        var isFailing = false
    }

    private struct Completing {
        var original: [Character]
        var candidates: [String]
        var shown: Int
    }

    /// Returns the completions that may replace the text before the cursor.
    typealias Candidates = (String) -> [String]

    init(history: [String] = []) {
        self.history = history
        historyIndex = history.count
    }

    var text: String { String(line) }

    /// Begins an empty line.
    mutating func beginLine(history: [String]) {
        self.history = history
        historyIndex = history.count
        line = []
        cursor = 0
        draft = []
        search = nil
        completing = nil
        lastKilled = false
    }

    mutating func handleKey(_ key: Key, completing candidates: Candidates) -> Action {
        if search != nil {
            if let action = handleSearchKey(key) { return action }
        }
        if key == .tab || key == .backTab {
            return cycleCompletion(candidates, isBack: key == .backTab)
        }
        if key == .escape, let tried = completing {
            replaceLine(with: tried.original)
            completing = nil
            return .redraw
        }
        completing = nil
        let wasKilled = lastKilled
        lastKilled = false
        switch key {
        case .character(let character): insert([character])
        case .pasted(let text):
            // Other control characters would act on the terminal when they are shown.
            insert(text.map { $0 == "\t" ? " " : $0 }.filter { $0 == "\n" || !$0.isControl })
        case .enter: return handleEnter()
        case .control(let letter): return handleControlKey(letter, wasKilled: wasKilled)
        case .meta(let letter): return handleMetaKey(letter, wasKilled: wasKilled)
        case .backspace:
            guard cursor > 0 else { return .bell }
            cursor -= 1
            line.remove(at: cursor)
        case .delete:
            guard cursor < line.count else { return .bell }
            line.remove(at: cursor)
        case .left: cursor = max(0, cursor - 1)
        case .right: cursor = min(line.count, cursor + 1)
        case .home: cursor = 0
        case .end: cursor = line.count
        case .wordLeft: cursor = wordStart
        case .wordRight: cursor = wordEnd
        case .up: return showHistoryLine(at: historyIndex - 1)
        case .down: return showHistoryLine(at: historyIndex + 1)
        case .tab, .backTab, .escape: break
        }
        return .redraw
    }

    private mutating func handleControlKey(_ letter: Character, wasKilled: Bool) -> Action {
        switch letter {
        case "a": cursor = 0
        case "b": cursor = max(0, cursor - 1)
        case "c": return .interrupt
        case "d":
            guard !line.isEmpty else { return .end }
            guard cursor < line.count else { return .bell }
            line.remove(at: cursor)
        case "e": cursor = line.count
        case "f": cursor = min(line.count, cursor + 1)
        case "k": cutToKillBuffer(cursor..<line.count, wasKilled: wasKilled)
        case "l": return .clearScreen
        case "n": return showHistoryLine(at: historyIndex + 1)
        case "p": return showHistoryLine(at: historyIndex - 1)
        case "r": search = Search(before: line)
        case "t":
            guard cursor > 0, line.count > 1 else { return .bell }
            let second = min(cursor, line.count - 1)
            line.swapAt(second - 1, second)
            cursor = min(line.count, second + 1)
        case "u": cutToKillBuffer(0..<cursor, wasKilled: wasKilled)
        case "w": cutToKillBuffer(blankWordStart..<cursor, wasKilled: wasKilled)
        case "y": insert(killed)
        default: return .bell
        }
        return .redraw
    }

    private mutating func handleMetaKey(_ letter: Character, wasKilled: Bool) -> Action {
        switch letter {
        case "b": cursor = wordStart
        case "f": cursor = wordEnd
        case "d": cutToKillBuffer(cursor..<wordEnd, wasKilled: wasKilled)
        case "\u{7F}": cutToKillBuffer(wordStart..<cursor, wasKilled: wasKilled)
        default: return .bell
        }
        return .redraw
    }

    /// While a quote is open, Enter inserts a line break instead of submitting.
    private mutating func handleEnter() -> Action {
        if CommandTokenizer.splitCommands(in: Array(text.utf8)).contains(where: {
            CommandTokenizer.split($0) == .openQuote
        }) {
            cursor = line.count
            insert(["\n"])
            return .redraw
        }
        cursor = line.count
        return .submit(text)
    }

    // MARK: Text

    private mutating func insert(_ characters: [Character]) {
        // Join as a string, so that a combining accent merges with the letter before it.
        let before = String(line[..<cursor]) + String(characters)
        let rest = line[cursor...]
        line = Array(before)
        cursor = line.count
        line += rest
    }

    private mutating func replaceLine(with characters: [Character]) {
        line = characters
        cursor = line.count
    }

    private mutating func cutToKillBuffer(_ range: Range<Int>, wasKilled: Bool) {
        guard !range.isEmpty else {
            lastKilled = wasKilled
            return
        }
        // Consecutive kills are joined, so one yank restores them all.
        let piece = Array(line[range])
        if !wasKilled {
            killed = piece
        } else if range.lowerBound < cursor {
            killed = piece + killed
        } else {
            killed += piece
        }
        line.removeSubrange(range)
        cursor = range.lowerBound
        lastKilled = true
    }

    private var wordStart: Int {
        var at = cursor
        while at > 0, !line[at - 1].isWord { at -= 1 }
        while at > 0, line[at - 1].isWord { at -= 1 }
        return at
    }

    private var blankWordStart: Int {
        var at = cursor
        while at > 0, line[at - 1].isWhitespace { at -= 1 }
        while at > 0, !line[at - 1].isWhitespace { at -= 1 }
        return at
    }

    private var wordEnd: Int {
        var at = cursor
        while at < line.count, !line[at].isWord { at += 1 }
        while at < line.count, line[at].isWord { at += 1 }
        return at
    }

    // MARK: History

    private mutating func showHistoryLine(at wanted: Int) -> Action {
        guard wanted >= 0, wanted <= history.count, wanted != historyIndex else { return .bell }
        if historyIndex == history.count { draft = line }
        historyIndex = wanted
        replaceLine(with: wanted == history.count ? draft : Array(history[wanted]))
        return .redraw
    }

    /// Handles a key during a search. nil: the search ends, and the key goes to normal editing.
    private mutating func handleSearchKey(_ key: Key) -> Action? {
        guard var search else { return nil }
        switch key {
        case .character(let character):
            search.query.append(character)
            self.search = searchHistory(search, before: history.count)
        case .pasted(let text):
            search.query += text.prefix { $0 != "\n" }
            self.search = searchHistory(search, before: history.count)
        case .backspace:
            if !search.query.isEmpty { search.query.removeLast() }
            self.search = searchHistory(search, before: history.count)
        case .control("r"):
            let next = searchHistory(search, before: search.found ?? history.count)
            self.search = next
            return next.isFailing ? .bell : .redraw
        case .control("g"), .control("c"), .escape:
            replaceLine(with: search.before)
            self.search = nil
        default:
            if let found = search.found { historyIndex = found }
            self.search = nil
            return nil
        }
        return .redraw
    }

    private mutating func searchHistory(_ search: Search, before limit: Int) -> Search {
        var search = search
        guard !search.query.isEmpty else {
            search.found = nil
            search.isFailing = false
            replaceLine(with: search.before)
            return search
        }
        let found = history[..<limit].lastIndex { $0.contains(search.query) }
        search.isFailing = found == nil
        if let found {
            search.found = found
            replaceLine(with: Array(history[found]))
        }
        return search
    }

    // MARK: Completion

    private mutating func cycleCompletion(_ candidates: Candidates, isBack: Bool) -> Action {
        if var tried = completing {
            let count = tried.candidates.count
            tried.shown = (tried.shown + (isBack ? count - 1 : 1)) % count
            completing = tried
            replaceLine(with: Array(tried.candidates[tried.shown]))
            return .redraw
        }
        guard cursor == line.count else { return .bell }
        let found = candidates(text)
        guard let first = found.first else { return .bell }
        if found.count > 1 {
            completing = Completing(original: line, candidates: found, shown: 0)
        }
        replaceLine(with: Array(first))
        return .redraw
    }
}

extension Character {
    /// Whether the character is part of a word, for moving by words.
    fileprivate var isWord: Bool { isLetter || isNumber || self == "_" }

    fileprivate var isControl: Bool {
        unicodeScalars.contains { $0.value < 0x20 || $0.value == 0x7F }
    }
}
