import Glibc
import Journal
public import Options

/// The file `options`: the shared options of the node whose backup was restored, one on each line.
///
/// They came from flags or from the cluster, so no record has them. Without them a restored node
/// would show its tables to everybody.
public enum RestoredOptions {
    private static let bytesMax = 1 << 20
    /// A running cluster must have these as the backup has them, because they guard its records.
    public static let required: [SharedOption] = [.tableRead, .tableWrite, .consistency]

    public static func fileContents(for rules: [String]) -> [UInt8] {
        let starts = SharedOption.allCases.map { $0.rule(forValue: "") }
        return rules.filter { starts.contains(where: $0.hasPrefix) }.flatMap { ($0 + "\n").utf8 }
    }

    /// Empty if the directory was not restored.
    public static func read(_ disk: FileDisk, in directory: String) throws(LoadFailure) -> [String]
    {
        let bytes: [UInt8]?
        do throws(DiskFailure) {
            bytes = try disk.contents(FileNames.options, bytesMax: bytesMax)
        } catch {
            if error.errno == ENOENT { return [] }
            throw LoadFailure(error, in: directory)
        }
        guard let bytes else { throw LoadFailure("\(directory)/\(FileNames.options) is too long") }
        return bytes.split(separator: 0x0A).map { String(decoding: $0, as: UTF8.self) }
    }

    /// Makes the file's options the defaults: a flag or a variable overrides them.
    public static func apply(
        _ disk: FileDisk, in directory: String, to configuration: inout Configuration
    ) throws(LoadFailure) {
        for rule in try read(disk, in: directory) where !configuration.applyRuleAsDefault(rule) {
            throw LoadFailure(
                "\(directory)/\(FileNames.options) has a line that this version does not know, for "
                    + "\(rule.prefix { $0 != " " }); correct it, or update Needletail")
        }
        if let conflict = configuration.findConflict() {
            throw LoadFailure("with \(directory)/\(FileNames.options): \(conflict)")
        }
    }
}
