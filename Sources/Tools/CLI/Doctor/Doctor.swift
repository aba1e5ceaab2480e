import Glibc
import NodeAccess

/// `doctor URL`: opens a stream of live updates through any proxies, watches it, and reports
/// problems.
enum Doctor {
    static let usage = """
        needletail-cli doctor [--seconds N] [--insecure] https://my.site/TABLE/subscribe/KEY

        Watches the stream for 70 seconds, and reports whether a proxy buffers, compresses or closes
        it. Prints the setting that fixes it for nginx, Caddy, Cloudflare and AWS.

        """
    /// Longer than a minute, after which many proxies close connections that seem idle.
    private static let watchedS = 70

    /// Returns the exit status: 0 if no problem was found.
    static func run(_ arguments: [String]) -> Int32 {
        var seconds = watchedS
        var checksNames = true
        var address: WebAddress?
        var rest = arguments[...]
        while let argument = rest.popFirst() {
            if argument == "--insecure" {
                checksNames = false
            } else if argument == "--seconds", let number = rest.popFirst().flatMap({ Int($0) }),
                (1...86_400).contains(number)
            {
                seconds = number
            } else if address == nil, let read = WebAddress(argument) {
                address = read
            } else {
                Program.printError(usage)
                return 64
            }
        }
        guard let address else {
            Program.printError(usage)
            return 64
        }
        switch observeStream(address, seconds: seconds, checksNames: checksNames) {
        case .failure(let failure):
            Program.printError("\(address.authority): \(failure.reason)")
            return 1
        case .success(let observation):
            FileIO.write(to: 1, Array(Diagnosis.reportText(for: observation).utf8))
            return Diagnosis.findings(observation).isEmpty ? 0 : 1
        }
    }

    private static func observeStream(
        _ address: WebAddress, seconds: Int, checksNames: Bool
    ) -> Result<Observation, LinkFailure> {
        let link: Link
        let tls = address.isSecure ? TLSOptions(check: checksNames ? .always : .never) : nil
        switch Link.open(host: address.host, port: address.port, tls: tls, offer: "http/1.1") {
        case .failure(let failure): return .failure(failure)
        case .success(let open): link = open
        }
        let startMs = nowMs()
        // Offer compression, as browsers do. The stream must still arrive uncompressed.
        let request =
            "GET \(address.target) HTTP/1.1\r\nHost: \(address.authority)\r\n"
            + "Accept: text/event-stream\r\nAccept-Encoding: gzip, br, zstd\r\n"
            + "User-Agent: needletail-doctor\r\n\r\n"
        guard link.send(Array(request.utf8)) else {
            return .failure(LinkFailure("the connection was closed before the request was sent"))
        }
        // Do not print the query, because it may hold a token.
        let path = address.target.prefix { $0 != "?" }
        Program.printError("Watching \(address.authority)\(path) for \(seconds) s.")
        var observer = ReplyObserver()
        while true {
            let leftMs = startMs + 1000 * seconds - nowMs()
            guard leftMs > 0 else { break }
            let received = link.receive(withinMs: Int32(clamping: leftMs))
            let atMs = nowMs() - startMs
            switch received {
            case .bytes(let bytes):
                guard observer.receive(bytes, atMs: atMs) else {
                    return .failure(LinkFailure("the reply is not HTTP/1.1"))
                }
                // If the reply is not a stream, its head is enough for the diagnosis.
                let status = observer.observation.status
                if status != 0, status != 200 || observer.observation.hasLength {
                    return .success(observer.observation)
                }
            case .closed(let reason):
                guard observer.observation.status != 0 else { return .failure(LinkFailure(reason)) }
                observer.recordEnd(.ended(atMs: atMs), atMs: atMs)
                return .success(observer.observation)
            case .interrupted, .nothing:
                observer.recordEnd(.stillOpen, atMs: atMs)
                guard observer.observation.status != 0 else {
                    return .failure(
                        LinkFailure(
                            "no reply after \(Diagnosis.formatSeconds(ms: atMs)): something buffers it"
                        ))
                }
                return .success(observer.observation)
            }
        }
        observer.recordEnd(.stillOpen, atMs: nowMs() - startMs)
        return .success(observer.observation)
    }

    private static func nowMs() -> Int {
        var time = timespec()
        unsafe clock_gettime(CLOCK_MONOTONIC, &time)
        return time.tv_sec * 1000 + time.tv_nsec / 1_000_000
    }
}
