import Safety
import Wire

/// A file or a folder: the value of its record in the table `files`.
public struct FileEntry: Sendable, Equatable {
    public var name: [UInt8]
    public var isFolder = false
    public var size = 0
    /// 0: a folder without a record of its own.
    public var timeMs: Int64 = 0
    public var type = ""
    public var sha256 = ""
    public var id: VersionID?

    public init(folder name: [UInt8], timeMs: Int64 = 0) {
        self.name = name
        self.timeMs = timeMs
        isFolder = true
    }

    init(_ id: VersionID, size: Int, sha256: String) {
        name = []
        self.id = id
        self.size = size
        self.sha256 = sha256
    }

    /// nil: the value is neither a file nor a folder.
    public init?(json: RawSpan) {
        name = []
        var fields = JSONMembers(json)
        while case .member(let field) = fields.next() {
            let raw = json.extracting(field.value)
            let isString = raw.first == UInt8(ascii: "\"")
            let value = isString ? JSONString.decoded(raw) ?? [] : Array(raw)
            let text = String(decoding: value, as: UTF8.self)
            switch String(decoding: json.extracting(field.name)) {
            case "\"name\"": name = value
            case "\"folder\"": isFolder = text == "true"
            case "\"size\"": size = Int(text) ?? -1
            case "\"time\"": timeMs = Int64(text) ?? 0
            case "\"type\"": type = text
            case "\"sha256\"": sha256 = text
            case "\"id\"": id = VersionID(text)
            default: break
            }
        }
        guard isFolder ? id == nil : id != nil && size >= 0 && MediaType.isValid(type) else {
            return nil
        }
    }

    public var json: [UInt8] {
        let name = String(decoding: name, as: UTF8.self)
        if isFolder { return JSONText(["name": name, "folder": true, "time": timeMs]).bytes }
        return JSONText([
            "name": name, "size": size, "type": type, "time": timeMs, "sha256": sha256,
            "id": id?.description ?? "",
        ]).bytes
    }

    /// A type that followed from the old name follows the new one: clients upload `a.jpg.part`
    /// and rename it.
    public func renamed(_ newName: [UInt8]) -> FileEntry {
        var entry = self
        if type == MediaType.detect(forName: name) {
            entry.type = MediaType.detect(forName: newName)
        }
        entry.name = newName
        return entry
    }
}

/// A part of a folder's entries, in order.
public struct FolderPage: Sendable {
    public var entries: [FileEntry] = []
    /// The next page begins after this; nil: there is none.
    public var next: [UInt8]?

    public init() {}
}

public enum MediaType {
    private static let unknown = "application/octet-stream"
    private static let byExtension = [
        "avif": "image/avif", "css": "text/css", "csv": "text/csv", "gif": "image/gif",
        "gz": "application/gzip", "htm": "text/html", "html": "text/html", "jpeg": "image/jpeg",
        "jpg": "image/jpeg", "json": "application/json", "log": "text/plain",
        "md": "text/markdown", "mp3": "audio/mpeg", "mp4": "video/mp4", "pdf": "application/pdf",
        "png": "image/png", "svg": "image/svg+xml", "tif": "image/tiff", "tiff": "image/tiff",
        "txt": "text/plain", "wav": "audio/wav", "webm": "video/webm", "webp": "image/webp",
        "xml": "application/xml", "zip": "application/zip",
    ]

    /// The type that the client has given, or else the one that the name suggests. curl sends the
    /// type of a form with any body.
    public static func detect(forName name: [UInt8], given: String? = nil) -> String {
        if let given, given != unknown, given != "application/x-www-form-urlencoded" {
            return given
        }
        guard let dot = name.lastIndex(of: UInt8(ascii: ".")) else { return unknown }
        return byExtension[String(decoding: name[(dot + 1)...], as: UTF8.self).lowercased()]
            ?? unknown
    }

    public static func isValid(_ type: String) -> Bool {
        (1...255).contains(type.utf8.count) && type.utf8.allSatisfy { (0x20..<0x7F).contains($0) }
    }
}
