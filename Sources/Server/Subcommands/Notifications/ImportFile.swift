import Glibc
import Machine
import Safety
import Storage

/// The input of an import. It is read once from start to end, and then line by line in any order.
///
/// A pipe can be read only once, so it is copied into a temporary file meanwhile. The file is not
/// mapped, because mapped pages would count as the command's memory.
final class ImportFile {
    /// Where a line is.
    struct Place: Equatable {
        let offset: Int
        let byteCount: UInt32
        /// Counts from 1.
        let line: UInt32
    }

    private static let pieceBytes = 1 << 20
    private static let scratchHint = "set TMPDIR to a directory with enough space for the input"

    let name: String
    private let input: Int32
    /// The copy of a pipe.
    private let copy: Int32?
    /// Not 0 if stdin is a file of which somebody has read a part.
    private let startOffset: Int

    init(_ path: String) throws {
        name = path == "-" ? "stdin" : path
        input = try Backups.openInput(path)
        let offset = lseek(input, 0, SEEK_CUR)
        copy = offset < 0 ? try Self.openScratchFile() : nil
        startOffset = max(offset, 0)
    }

    /// Passes each line that is not blank to `body`. Call it once.
    func readAll(_ body: ([UInt8], Place) throws -> Void) throws {
        var text: [UInt8] = []
        var offset = startOffset
        var line: UInt32 = 1
        func endLine() throws {
            if !text.allSatisfy(" \t\r".utf8.contains) {
                try body(text, Place(offset: offset, byteCount: UInt32(text.count), line: line))
            }
            offset += text.count + 1
            line += 1
            text.removeAll(keepingCapacity: true)
        }
        while let piece = try readPiece() {
            if offset == startOffset, text.isEmpty { try refuseDump(beginningWith: piece) }
            var start = 0
            while start < piece.count {
                let end = piece.bytes.firstIndex(of: UInt8(ascii: "\n"), from: start)
                text += piece[start..<(end ?? piece.count)]
                guard text.count <= ImportLine.bytesMax else {
                    throw LoadFailure(
                        "\(name), line \(line): it has over \(ImportLine.bytesMax >> 20) MiB; put each "
                            + "notification on a line of its own. Nothing was imported")
                }
                guard let end else { break }
                try endLine()
                start = end + 1
            }
        }
        try endLine()
    }

    /// Reads a line again.
    func read(_ entry: ImportPlan.Entry) throws -> ImportLine {
        let fd = copy ?? input
        guard lseek(fd, entry.place.offset, SEEK_SET) >= 0 else {
            throw SystemError("seek in \(name)", errno)
        }
        let text = try Backups.read(Int(entry.place.byteCount), from: fd, name)
        guard let line = try? ImportLine(text), line.timeMs == entry.givenTimeMs,
            line.identity == entry.identity
        else {
            throw LoadFailure(
                "\(name) has changed since it was checked, at line \(entry.place.line)")
        }
        return line
    }

    /// The file loses its name at once, so it ends with the process, even after a kill.
    private static func openScratchFile() throws -> Int32 {
        let path = Backups.makeScratchPath(for: "import")
        let fd = unsafe open(path, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard fd >= 0 else { throw SystemError("create \(path)", errno, hint: scratchHint) }
        FileBytes.removeAll(below: path)
        return fd
    }

    /// nil at the end of the input.
    private func readPiece() throws -> [UInt8]? {
        let piece = try Backups.read(Self.pieceBytes, from: input, name)
        if let copy, !FileBytes.write(piece, to: copy) {
            throw SystemError("copy \(name)", errno, hint: Self.scratchHint)
        }
        return piece.isEmpty ? nil : piece
    }

    private func refuseDump(beginningWith piece: [UInt8]) throws {
        guard piece.bytes.begins(with: "REDIS") || piece.bytes.begins(with: "VALKEY") else {
            return
        }
        throw LoadFailure(
            "\(name) is an RDB file: import it without --table, as in "
                + "needletail import dump.rdb --dir data")
    }
}
