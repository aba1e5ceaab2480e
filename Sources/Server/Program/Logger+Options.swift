import Machine
import Options

extension Logger {
    /// The logger that `--log-level` and `--log-format` ask for.
    init(_ configuration: Configuration) {
        let level: Level =
            switch configuration.logLevel {
            case .debug: .debug
            case .info: .info
            case .warn: .warn
            case .error: .error
            }
        self.init(level: level, format: configuration.logFormat == .json ? .json : .text)
    }
}
