import NodeAccess
import Options

/// What the command line asks for.
struct Settings: Equatable, Sendable {
    var host = "127.0.0.1"
    var port: UInt16 = 6660
    /// The command line has a host or a port.
    var namesServer = false
    var service: Service?
    /// Why this machine's service is not the server.
    var serviceNotice: String?
    var usesTLS = false
    var tlsOptions = TLSOptions()
    var database = 0
    var user: String?
    var password: String?
    /// 2 or 3.
    var protocolVersion = 2
    var format: ReplyText.Format?
    /// How often the command runs; negative: for ever.
    var times = 1
    var pauseMs = 0
    var lastArgumentFromInput = false
    var stopsAtError = false
    var command: [[UInt8]] = []
    var survey: ServerInspector.Kind?
    /// Which keys `--scan` and `--bigkeys` look at.
    var pattern: [UInt8]?
    var pipes = false
    /// A password on the command line can be read by every process of the machine.
    var showsPassword = false
    var warnsOfPassword = true

    enum ParseResult: Equatable {
        case run(Settings)
        case print(String)
        case refused(String)
    }

    static let version = "needletail-cli \(OptionsText.versionNumber)"

    static let help = """
        needletail-cli [options] [command [argument …]]

        Without a command, it opens a prompt, or reads one command per line from standard input.
        With sudo, and without -h, -p or -u, it connects to the systemd service as its admin.

          -h HOST            server host (127.0.0.1)
          -p PORT            server port (6660)
          -u URL             redis://[user:password@]host[:port][/database], or rediss:// for TLS
          --tls              use TLS; each of the next six options implies it
          --cacert FILE      trust this authority instead of the machine's
          --cacertdir DIR    trust the authorities in this folder, as prepared by openssl rehash
          --sni NAME         the name to ask for, and to expect in the certificate
          --insecure         do not check the server's certificate
          --cert FILE        a client certificate
          --key FILE         its private key
          -a PASSWORD        a password or an API key; prefer NEEDLETAILCLI_AUTH or REDISCLI_AUTH
          --user NAME        user name
          --pass PASSWORD    the same as -a
          --askpass          prompt for the password
          --no-auth-warning  do not warn about a password on the command line
          -n NUMBER          database number
          -2, -3             RESP2 (the default) or RESP3
          -r TIMES           repeat the command; -1 repeats forever
          -i SECONDS         interval between repeats; 0.1 is allowed
          -x                 read the last argument from standard input
          -e                 exit at the first command that fails
          --raw              raw replies; the default when the output is not a terminal
          --no-raw           formatted replies, even when the output is not a terminal
          --csv, --json      replies as CSV or JSON
          --scan             list all keys, or those that match --pattern 'user:*'
          --bigkeys          count the keys of each type, and show the biggest
          --stat             keys, memory, clients and requests, every second (-i)
          --latency          measure the round-trip time of PING
          --pipe             send raw RESP commands from standard input
          --help, --version

        watch table/key [table/prefix* …] [.field=value …] prints live updates: in color on a terminal,
        and as JSON lines in a pipe or with --json.
        doctor URL checks whether a proxy buffers, compresses or closes a stream of live updates.

        Exit status: 0 success, 1 a command failed or the server is unreachable, 64 usage error.
        The history is kept in ~/.needletailcli_history, or in the file NEEDLETAILCLI_HISTFILE.

        """

    static func parse(
        _ arguments: [[UInt8]], environment: (String) -> String?
    ) -> ParseResult {
        var settings = Settings()
        settings.password = environment("NEEDLETAILCLI_AUTH") ?? environment("REDISCLI_AUTH")
        var rest = arguments[...]
        while let argument = rest.first {
            let flag = String(decoding: argument, as: UTF8.self)
            guard flag.hasPrefix("-"), flag.count > 1 else { break }
            rest.removeFirst()
            if flag == "--" { break }
            if ["-h", "-p", "-u"].contains(flag) { settings.namesServer = true }
            switch flag {
            case "--help": return .print(help)
            case "--version", "-v": return .print(version + "\n")
            case "--raw": settings.format = .raw
            case "--no-raw": settings.format = .standard
            case "--csv": settings.format = .csv
            case "--json": settings.format = .json
            case "--no-auth-warning": settings.warnsOfPassword = false
            case "--askpass": settings.password = nil; settings.promptsForPassword = true
            case "-2": settings.protocolVersion = 2
            case "-3": settings.protocolVersion = 3
            case "-x": settings.lastArgumentFromInput = true
            case "-e": settings.stopsAtError = true
            case "--scan": settings.survey = .scan
            case "--bigkeys": settings.survey = .bigKeys
            case "--stat": settings.survey = .stat
            case "--latency": settings.survey = .latency
            case "--tls": settings.usesTLS = true
            case "--insecure": settings.tlsOptions.check = .never
            case "--pipe": settings.pipes = true
            // Accepted for compatibility with redis-cli. Redirections are always followed.
            case "-c": break
            default:
                guard optionsWithValue.contains(flag) else {
                    let name = Redaction.argument(flag)
                    return .refused("\(name): no such option; see needletail-cli --help")
                }
                guard let value = rest.popFirst() else {
                    return .refused("\(flag): needs a value; see needletail-cli --help")
                }
                if let refusal = settings.setOption(
                    flag, to: String(decoding: value, as: UTF8.self))
                {
                    return .refused(refusal)
                }
            }
        }
        if settings.tlsOptions != TLSOptions() { settings.usesTLS = true }
        settings.command = Array(rest)
        return .run(settings)
    }

    var promptsForPassword = false

    private static let optionsWithValue: Set<String> = [
        "-h", "-p", "-u", "-a", "--user", "--pass", "-n", "-r", "-i", "--pattern",
        "--cacert", "--cacertdir", "--sni", "--cert", "--key",
    ]

    /// Sets an option. Returns the error message if the value is invalid. It does not repeat the
    /// value: in other programs, `-p` gives the password.
    private mutating func setOption(_ flag: String, to value: String) -> String? {
        switch flag {
        case "-h":
            guard Self.isHost(value) else { return "-h: takes only a host; give a URL with -u" }
            host = value
        case "-p":
            guard let number = UInt16(value), number > 0 else {
                return "-p: the value is not a port from 1 to 65535"
            }
            port = number
        case "-u":
            guard applyURL(value), Self.isHost(host) else {
                return "-u: the URL is not redis://[user:password@]host[:port][/database]"
            }
        case "-a", "--pass":
            password = value
            showsPassword = true
        case "--cacert": tlsOptions.authorityFile = value
        case "--cacertdir": tlsOptions.authorityFolder = value
        case "--sni":
            guard !value.isEmpty else { return "--sni: needs a name" }
            tlsOptions.serverName = value
        case "--cert": tlsOptions.certificateFile = value
        case "--key": tlsOptions.keyFile = value
        case "--user": user = value
        case "--pattern": pattern = Array(value.utf8)
        case "-n":
            guard let number = Int(value), number >= 0 else {
                return "-n: the value is not a database number"
            }
            database = number
        case "-r":
            guard let number = Int(value) else { return "-r: the value is not a number" }
            times = number
        default:
            guard let seconds = Double(value), seconds >= 0, seconds < 1e6 else {
                return "-i: the value is not a number of seconds"
            }
            pauseMs = Int(seconds * 1000)
        }
        return nil
    }

    /// The prompt and errors show the host, so it must not be a URL, a login or a flag.
    static func isHost(_ text: String) -> Bool {
        !text.hasPrefix("-") && !text.contains(where: "@/?=".contains)
            && text.count { $0 == ":" } != 1
    }

    private mutating func applyURL(_ url: String) -> Bool {
        let scheme = ["redis://", "rediss://", "needletail://"].first { url.hasPrefix($0) }
        guard let scheme else { return false }
        if scheme == "rediss://" { usesTLS = true }
        var rest = url.dropFirst(scheme.count)
        if let at = rest.lastIndex(of: "@") {
            let who = rest[..<at]
            rest = rest[rest.index(after: at)...]
            if let colon = who.firstIndex(of: ":") {
                let name = percentDecoded(who[..<colon])
                user = name.isEmpty ? nil : name
                password = percentDecoded(who[who.index(after: colon)...])
            } else {
                password = percentDecoded(who)
            }
            showsPassword = true
        }
        if let slash = rest.firstIndex(of: "/") {
            let number = rest[rest.index(after: slash)...]
            rest = rest[..<slash]
            if !number.isEmpty {
                guard let number = Int(number), number >= 0 else { return false }
                database = number
            }
        }
        if rest.hasPrefix("[") {
            guard let end = rest.firstIndex(of: "]") else { return false }
            host = String(rest[rest.index(after: rest.startIndex)..<end])
            rest = rest[rest.index(after: end)...]
        } else {
            let end = rest.lastIndex(of: ":") ?? rest.endIndex
            if end > rest.startIndex { host = String(rest[..<end]) }
            rest = rest[end...]
        }
        guard rest.hasPrefix(":") else { return rest.isEmpty }
        guard let number = UInt16(rest.dropFirst()), number > 0 else { return false }
        port = number
        return true
    }

    /// Decodes percent escapes such as `%40`.
    private func percentDecoded(_ text: Substring) -> String {
        var bytes: [UInt8] = []
        var rest = Array(text.utf8)[...]
        while let byte = rest.popFirst() {
            if byte == UInt8(ascii: "%"), rest.count >= 2,
                let value = UInt8(String(decoding: rest.prefix(2), as: UTF8.self), radix: 16)
            {
                bytes.append(value)
                rest = rest.dropFirst(2)
            } else {
                bytes.append(byte)
            }
        }
        return String(decoding: bytes, as: UTF8.self)
    }
}
