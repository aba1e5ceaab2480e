import Foundation

/// The checked-in tree as these tests see it: paths relative to the top, and lines.
struct Tree {
    /// Where Package.swift is.
    static let root = URL(fileURLWithPath: #filePath).deletingLastPathComponent()
        .deletingLastPathComponent().deletingLastPathComponent()

    /// What is built or kept by tools, and never checked in.
    private static let skipped: Set<String> = [".build", ".git", ".swiftpm", "data"]

    /// The folder of each module that is shipped, and of the two large ones that only tests use.
    static let modules: [String: String] = {
        let groups = names(in: "Sources").filter { $0 != "Console" && $0 != "README.md" }.map {
            "Sources/\($0)"
        }
        var folders = groups.flatMap { group in names(in: group).map { ($0, "\(group)/\($0)") } }
        folders += ["Simulation", "Reference"].map { ($0, "Tests/Support/\($0)") }
        return Dictionary(uniqueKeysWithValues: folders)
    }()

    /// Every file below a folder, by its path from the top. A folder that is absent has none.
    static func files(below folder: String = "", endingIn ends: [String] = [""]) -> [String] {
        var found: [String] = []
        var waiting = [folder]
        while let path = waiting.popLast() {
            for name in names(in: path) where !skipped.contains(name) {
                let inner = path.isEmpty ? name : "\(path)/\(name)"
                if isFolder(inner) {
                    waiting.append(inner)
                } else if ends.contains(where: name.hasSuffix) {
                    found.append(inner)
                }
            }
        }
        return found.sorted()
    }

    static func names(in folder: String) -> [String] {
        let path = root.appendingPathComponent(folder).path
        return ((try? FileManager.default.contentsOfDirectory(atPath: path)) ?? []).sorted()
    }

    static func text(_ path: String) -> String {
        let data = (try? Data(contentsOf: root.appendingPathComponent(path))) ?? Data()
        return String(decoding: data, as: UTF8.self)
    }

    static func lines(_ path: String) -> [Substring] {
        text(path).split(separator: "\n", omittingEmptySubsequences: false)
    }

    /// Reads a file in which each line has a path and a number.
    static func counts(listedIn list: String) -> [String: Int] {
        var counts: [String: Int] = [:]
        for line in lines(list) where !line.hasPrefix("#") {
            let words = line.split(separator: " ")
            if words.count == 2 { counts[String(words[0])] = Int(words[1]) }
        }
        return counts
    }

    /// Like `contains`, which takes seconds over the whole tree.
    static func has(_ text: some StringProtocol, _ word: String) -> Bool {
        text.withCString { strstr($0, word) != nil }
    }

    static func exists(_ path: String) -> Bool {
        FileManager.default.fileExists(atPath: root.appendingPathComponent(path).path)
    }

    private static func isFolder(_ path: String) -> Bool {
        var folder: ObjCBool = false
        let full = root.appendingPathComponent(path).path
        return FileManager.default.fileExists(atPath: full, isDirectory: &folder)
            && folder.boolValue
    }
}
