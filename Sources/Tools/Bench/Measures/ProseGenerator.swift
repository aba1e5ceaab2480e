import Safety

/// Realistic text from a vocabulary. As in natural language, the k-th word has a frequency of about
/// 1/k. A word with its space averages seven bytes, so 348 bytes are fifty words. Random letters
/// would not compress, and one text for all records would compress to nothing. Both would distort
/// the results for storage.
final class ProseGenerator: Sendable {
    /// Each word is drawn with 12 random bits, so the rarest words occur about once in 4096.
    private static let drawBits = 12
    private static let wordCount = 1500
    /// The minimum length of a generated word.
    private static let letters = 6

    /// One word in eight comes from this list. The rest are generated from beginnings and endings.
    private static let common = """
        the of and to in is you that it he was for on are as with his they at be this have from or \
        one had by word but not what all were we when your can said there use an each which she do \
        how their if will up other about out many then them these so some her would make like him \
        into time has look two more write go see number no way could people my than first water been \
        call who oil its now find long down day did get come made may part over new sound take only \
        little work know place year live me back give most very after thing our just name good \
        sentence man think say great where help through much before line right too mean old any same \
        tell boy follow came want show also around form three small set put end does another well \
        large must big even such because turn here why ask went men read need land different home us \
        move try kind hand picture again change off play spell air away animal house point page letter
        """
    private static let beginnings = [
        "ab", "ac", "be", "bri", "ca", "con", "cor", "de", "dis", "en", "ex", "fa", "for", "ga",
        "gra",
        "ha", "im", "in", "inter", "la", "le", "ma", "me", "mis", "no", "ob", "or", "out", "over",
        "pa", "per", "po", "pre", "pro", "ra", "re", "sa", "se", "so", "sta", "sub", "su", "ta",
        "tra",
        "un", "under", "va", "vi",
    ]
    private static let endings = [
        "ble", "bor", "cent", "cess", "cial", "cle", "dent", "der", "duce", "ect", "ence", "ent",
        "est",
        "fer", "form", "gain", "ger", "ing", "ision", "ity", "land", "lar", "ler", "ly", "ment",
        "mer",
        "mission", "mit", "nal", "ner", "ness", "per", "pose", "port", "rent", "ry", "sion", "sist",
        "spect", "struct", "tain", "ten", "tion", "tive", "tor", "tract", "tural", "vent", "ver",
        "vice",
    ]

    /// All words, each followed by a space, and their start offsets.
    private let bytes: [UInt8]
    private let starts: [UInt32]
    private let draws: [UInt16]

    static let shared = ProseGenerator()

    private init() {
        var common = Self.common.split(separator: " ").map(String.init)[...]
        var words: [String] = []
        var met: Set<String> = Set(common)
        var pair = 0
        while words.count < Self.wordCount {
            if words.count % 8 == 1, let next = common.popFirst() {
                words.append(next)
                continue
            }
            // Each pair occurs once: the step through the endings is coprime to their count.
            let beginning = Self.beginnings[pair % Self.beginnings.count]
            let ending = Self.endings[
                (pair / Self.beginnings.count + pair * 10) % Self.endings.count]
            let word = beginning + ending
            if word.utf8.count >= Self.letters, met.insert(word).inserted { words.append(word) }
            pair += 1
        }
        var bytes: [UInt8] = []
        var starts: [UInt32] = []
        for word in words {
            starts.append(UInt32(bytes.count))
            bytes += Array(word.utf8) + [0x20]
        }
        starts.append(UInt32(bytes.count))
        var draws: [UInt16] = []
        let whole = (1...words.count).reduce(0.0) { $0 + 1 / Double($1) }
        var reached = 0.0
        for rank in words.indices {
            reached += 1 / Double(rank + 1) / whole
            let until = Int((reached * Double(1 << Self.drawBits)).rounded())
            while draws.count < until { draws.append(UInt16(rank)) }
        }
        self.bytes = bytes
        self.starts = starts
        self.draws = draws
    }

    /// Fills `count` bytes with words, and truncates the last one. The same seed gives the same
    /// text.
    func fill(_ buffer: inout MutableSpan<UInt8>, at offset: Int, count: Int, seed: UInt64) {
        let text = bytes
        var random = Random(seed: seed)
        var bits: UInt64 = 0
        var left = 0
        var used = 0
        while used < count {
            if left < Self.drawBits {
                bits = random.next()
                left = 64
            }
            let word = Int(draws[Int(bits & (1 << UInt64(Self.drawBits) - 1))])
            bits >>= UInt64(Self.drawBits)
            left -= Self.drawBits
            let start = Int(starts[word])
            let length = min(Int(starts[word + 1]) - start, count - used)
            buffer.write(text.bytes.extracting(start..<start + length), at: offset + used)
            used += length
        }
    }
}
