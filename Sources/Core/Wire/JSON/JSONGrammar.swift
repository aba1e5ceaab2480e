import Safety

/// The grammar of RFC 8259 as a table for `JSONAutomaton`: what each byte does in each state.
///
/// A state does not say whether an array or an object is open, because the next lookup would then
/// have to wait for the stack of containers. Instead, a move names the containers that forbid it.
/// So a string after a comma may be a name or an element, and the byte after it decides.
struct JSONGrammar: Sendable {
    typealias State = Int

    struct Container: OptionSet {
        let rawValue: UInt8

        /// Outside all brackets. A byte after the whole value is forbidden here, and ends the run.
        static var none: Container { Container(rawValue: 1) }
        static var array: Container { Container(rawValue: 2) }
        static var object: Container { Container(rawValue: 4) }
        static var any: Container { [.none, .array, .object] }
    }

    /// `forbiddenIn` and `opens` are raw values of `Container`.
    struct Move {
        var next: UInt8 = 0
        var forbiddenIn = Container.any.rawValue
        var opens: UInt8 = 0
        var depthChange: Int8 = 0
    }

    static var beforeValue: State { 0 }
    static var inValueString: State { 1 }
    /// In a string that is a name if an object is open.
    static var inNameString: State { 2 }
    private static var afterValue: State { 3 }
    private static var afterName: State { 4 }
    private static var afterComma: State { 5 }
    private static var afterZero: State { 6 }
    static var statesMax: Int { 64 }

    /// By byte, then by state: the address of a row does not have to wait for the last lookup.
    private(set) var moves = [Move](repeating: Move(), count: 256 * statesMax)
    /// For each state, what is wrong with a forbidden byte. The first are those of the states above.
    private var faults: [JSONFault] = [
        .unexpectedByte, .badUTF8, .badUTF8, .missingComma, .missingComma, .unexpectedByte,
        .missingComma,
    ]
    /// One bit for each state in which a value may end.
    private var finalStates: UInt64 = 0

    init() {
        addStringStates(Self.inValueString, then: Self.afterValue)
        addStringStates(Self.inNameString, then: Self.afterName)
        addNumberStates()
        addLiteralStates("true")
        addLiteralStates("false")
        addLiteralStates("null")
        addValueEndTransitions(in: Self.afterValue)
        addContainerStates()
    }

    /// Why a run has stopped at `byte`, which is nil at the end of the text. Nil: the value is whole.
    func fault(at byte: UInt8?, in state: State, inside container: Container) -> JSONFault? {
        if state == Self.afterZero, let byte, ByteScan.isDigit(byte) { return .badNumber }
        if container == .none, finalStates >> UInt64(state) & 1 == 1 { return nil }
        guard let byte else { return .unexpectedEnd }
        switch state {
        case Self.afterComma where container == .object: return .missingName
        case Self.afterName where container == .object: return .missingColon
        case Self.inValueString where byte < 0x20: return .controlCharacter
        case Self.inNameString where byte < 0x20: return .controlCharacter
        default: return faults[state]
        }
    }

    // MARK: The rules

    private static let blanks = " \t\n\r".utf8
    private static let digits = "0123456789".utf8
    private static let hexDigits = "0123456789abcdefABCDEF".utf8

    /// Call it last: it copies the moves that begin a value.
    private mutating func addContainerStates() {
        let afterBracket = addState(.unexpectedByte)
        let afterBrace = addState(.missingName)
        addTransition("\"".utf8, from: Self.beforeValue, to: Self.inValueString)
        addTransition("[".utf8, from: Self.beforeValue, to: afterBracket, opening: .array)
        addTransition("{".utf8, from: Self.beforeValue, to: afterBrace, opening: .object)
        for byte in UInt8.min...UInt8.max {
            var move = self[byte, in: Self.beforeValue]
            self[byte, in: afterBracket] = move
            move.forbiddenIn |= Container.object.rawValue
            self[byte, in: Self.afterComma] = move
        }
        for state in [Self.beforeValue, Self.afterComma, Self.afterName, afterBracket, afterBrace] {
            addTransition(Self.blanks, from: state, to: state)
        }
        addTransition("\"".utf8, from: Self.afterComma, to: Self.inNameString)
        addTransition("\"".utf8, from: afterBrace, to: Self.inNameString)
        addTransition(":".utf8, from: Self.afterName, to: Self.beforeValue, inside: .object)
        addTransition(",".utf8, from: Self.afterName, to: Self.afterComma, inside: .array)
        addClosingTransition(.array, from: Self.afterName)
        addClosingTransition(.array, from: afterBracket)
        addClosingTransition(.object, from: afterBrace)
    }

    /// Adds what may follow a whole value.
    private mutating func addValueEndTransitions(in state: State) {
        finalStates |= 1 << UInt64(state)
        addTransition(Self.blanks, from: state, to: Self.afterValue, inside: [.array, .object])
        addTransition(",".utf8, from: state, to: Self.afterComma, inside: [.array, .object])
        addClosingTransition(.array, from: state)
        addClosingTransition(.object, from: state)
    }

    private mutating func addLiteralStates(_ literal: String) {
        var state = Self.afterValue
        for byte in literal.utf8.dropFirst().reversed() {
            state = addState(.badLiteral, reading: [byte], then: state)
        }
        addTransition(literal.utf8.prefix(1), from: Self.beforeValue, to: state)
    }

    /// RFC 8259 §6.
    private mutating func addNumberStates() {
        let integer = addState(.missingComma)
        let fraction = addState(.missingComma)
        let exponent = addState(.missingComma)
        let afterMinus = addState(.badNumber)
        let afterPoint = addState(.badNumber, reading: Self.digits, then: fraction)
        let afterE = addState(.badNumber, reading: Self.digits, then: exponent)
        let afterSign = addState(.badNumber, reading: Self.digits, then: exponent)
        addTransition("-".utf8, from: Self.beforeValue, to: afterMinus)
        addTransition("+-".utf8, from: afterE, to: afterSign)
        for state in [Self.beforeValue, afterMinus] {
            addTransition(Self.digits, from: state, to: integer)
            addTransition("0".utf8, from: state, to: Self.afterZero)
        }
        for state in [integer, fraction, exponent] {
            addTransition(Self.digits, from: state, to: state)
        }
        for state in [Self.afterZero, integer] {
            addTransition(".".utf8, from: state, to: afterPoint)
        }
        for state in [Self.afterZero, integer, fraction] {
            addTransition("eE".utf8, from: state, to: afterE)
        }
        for state in [Self.afterZero, integer, fraction, exponent] {
            addValueEndTransitions(in: state)
        }
    }

    private mutating func addStringStates(_ text: State, then after: State) {
        addTransition(0x20...0x7F, from: text, to: text)
        addTransition("\"".utf8, from: text, to: after)
        addEscapeStates(in: text)
        // The table of RFC 3629 §4.
        let oneLeft = addState(.badUTF8, reading: 0x80...0xBF, then: text)
        let twoLeft = addState(.badUTF8, reading: 0x80...0xBF, then: oneLeft)
        let threeLeft = addState(.badUTF8, reading: 0x80...0xBF, then: twoLeft)
        addTransition(0xC2...0xDF, from: text, to: oneLeft)
        addTransition(0xE1...0xEF, from: text, to: twoLeft)
        addTransition(0xF1...0xF3, from: text, to: threeLeft)
        addTransition(
            [0xE0], from: text, to: addState(.badUTF8, reading: 0xA0...0xBF, then: oneLeft))
        addTransition(
            [0xED], from: text, to: addState(.badUTF8, reading: 0x80...0x9F, then: oneLeft))
        addTransition(
            [0xF0], from: text, to: addState(.badUTF8, reading: 0x90...0xBF, then: twoLeft))
        addTransition(
            [0xF4], from: text, to: addState(.badUTF8, reading: 0x80...0x8F, then: twoLeft))
    }

    /// RFC 8259 §7. A unit from D800 to DBFF must be followed by one from DC00 to DFFF.
    private mutating func addEscapeStates(in text: State) {
        let oneLeft = addState(.badEscape, reading: Self.hexDigits, then: text)
        let twoLeft = addState(.badEscape, reading: Self.hexDigits, then: oneLeft)
        let threeLeft = addState(.badEscape, reading: Self.hexDigits, then: twoLeft)
        let afterU = addState(.badEscape, reading: Self.hexDigits, then: threeLeft)
        let afterBackslash = addState(.badEscape, reading: "\"\\/bfnrt".utf8, then: text)
        addTransition("\\".utf8, from: text, to: afterBackslash)
        addTransition("u".utf8, from: afterBackslash, to: afterU)
        // The rest of a surrogate pair, from its end backwards.
        var pair = twoLeft
        for bytes in ["cdefCDEF", "dD", "u", "\\"] {
            pair = addState(.loneSurrogate, reading: bytes.utf8, then: pair)
        }
        for _ in 0..<2 { pair = addState(.badEscape, reading: Self.hexDigits, then: pair) }
        let afterD = addState(.loneSurrogate, reading: "01234567".utf8, then: twoLeft)
        addTransition("89abAB".utf8, from: afterD, to: pair)
        addTransition("dD".utf8, from: afterU, to: afterD)
    }

    // MARK: Filling the table

    private subscript(byte: UInt8, in state: State) -> Move {
        get { moves[Int(byte) * Self.statesMax + state] }
        set { moves[Int(byte) * Self.statesMax + state] = newValue }
    }

    private mutating func addState(
        _ fault: JSONFault, reading bytes: some Sequence<UInt8> = [], then next: State = 0
    ) -> State {
        let state = faults.count
        faults.append(fault)
        invariant(faults.count <= Self.statesMax, "more states than the table has room for")
        addTransition(bytes, from: state, to: next)
        return state
    }

    /// A later rule for the same byte and state replaces an earlier one.
    private mutating func addTransition(
        _ bytes: some Sequence<UInt8>, from state: State, to next: State,
        inside containers: Container = .any, opening opened: Container = []
    ) {
        let move = Move(
            next: UInt8(next), forbiddenIn: Container.any.subtracting(containers).rawValue,
            opens: opened.rawValue, depthChange: opened.isEmpty ? 0 : 1)
        for byte in bytes { self[byte, in: state] = move }
    }

    private mutating func addClosingTransition(_ container: Container, from state: State) {
        let bracket = UInt8(ascii: container == .array ? "]" : "}")
        addTransition([bracket], from: state, to: Self.afterValue, inside: container)
        self[bracket, in: state].depthChange = -1
    }
}
