/// A problem between a stream and its reader, and the configuration line that fixes it.
struct Finding: Equatable {
    var problem: String
    /// The configuration to add, for each proxy that may cause the problem.
    var fixes: [Fix] = []

    struct Fix: Equatable {
        var proxy: Proxy
        var line: String
    }
}

/// A proxy in front of the node, recognised by the headers that it adds.
enum Proxy: String, CaseIterable {
    case nginx
    case caddy = "Caddy"
    case cloudflare = "Cloudflare"
    case balancer = "AWS load balancer"

    static func detect(in fields: [String: String]) -> [Proxy] {
        let server = (fields["server"] ?? "").lowercased()
        let via = (fields["via"] ?? "").lowercased()
        return allCases.filter {
            switch $0 {
            case .nginx: server.contains("nginx") || server.contains("openresty")
            case .caddy: server.contains("caddy") || via.contains("caddy")
            case .cloudflare: server.contains("cloudflare") || fields["cf-ray"] != nil
            case .balancer: server.contains("awselb") || fields["x-amzn-trace-id"] != nil
            }
        }
    }
}

enum Diagnosis {
    /// The node sends the first line of a stream immediately.
    private static let firstBytesMs = 1500
    /// The node sends a heartbeat every 15 seconds. The rest allows for network delay.
    private static let silenceMs = 20_000

    static func findings(_ observation: Observation) -> [Finding] {
        if let refusal = checkReplyHead(observation) { return [refusal] }
        var all: [Finding] = []
        if let coding = observation.fields["content-encoding"], coding != "identity" {
            all.append(
                Finding(
                    problem:
                        "Something compresses the stream (\(coding)), which delays its events.",
                    fixes: fixes(for: observation) {
                        switch $0 {
                        case .nginx: "gzip off;"
                        case .caddy: "exclude text/event-stream from encode, or remove encode"
                        case .cloudflare:
                            "Rules, Compression Rules: disable compression for this path"
                        case .balancer: nil
                        }
                    }))
        }
        if let buffering = checkBuffering(observation) { all.append(buffering) }
        if let earlyClose = checkEarlyClose(observation) { all.append(earlyClose) }
        return all
    }

    private static func checkReplyHead(_ observation: Observation) -> Finding? {
        switch observation.status {
        case 200:
            let type = observation.fields["content-type"] ?? "nothing"
            if type.hasPrefix("text/event-stream") {
                guard observation.hasLength else { return nil }
                return Finding(
                    problem:
                        "The proxy sent its own reply instead of the node's stream: is the node "
                        + "running?")
            }
            return Finding(
                problem:
                    "The reply is \(type), not a stream. Request /TABLE/subscribe/KEY, and check "
                    + "that the proxy forwards this path to the node.")
        case 301, 302, 307, 308:
            return Finding(
                problem:
                    "The address has moved to \(observation.fields["location"] ?? "elsewhere"): use that one."
            )
        case 401, 403:
            return Finding(
                problem:
                    "The node needs a token (\(observation.status)): add ?access_token=… to the address."
            )
        case 502, 503, 504:
            return Finding(
                problem:
                    "The proxy does not reach the node (\(observation.status)): is it running, and at the address "
                    + "in the proxy's configuration?")
        default:
            return Finding(problem: "The reply has status \(observation.status) instead of 200.")
        }
    }

    private static func checkBuffering(_ observation: Observation) -> Finding? {
        let isLate =
            (observation.arrivalsMs.first ?? observation.watchedMs) - observation.headMs
            > firstBytesMs
        let times = [observation.headMs] + observation.arrivalsMs + [observation.watchedMs]
        let silence = zip(times, times.dropFirst()).map { $1 - $0 }.max() ?? 0
        guard isLate || silence > silenceMs else { return nil }
        let how =
            isLate
            ? "the first line of the stream had not arrived after \(formatSeconds(ms: firstBytesMs))"
            : "nothing arrived for \(formatSeconds(ms: silence)), but the node sends a heartbeat every 15 s"
        return Finding(
            problem: "Something buffers the stream: \(how).",
            fixes: fixes(for: observation) {
                switch $0 {
                case .nginx: "proxy_buffering off;"
                case .caddy: "flush_interval -1    (inside reverse_proxy)"
                case .cloudflare:
                    "turn off what rewrites replies on this path: Workers, Rocket Loader"
                case .balancer: nil
                }
            })
    }

    private static func checkEarlyClose(_ observation: Observation) -> Finding? {
        let atMs: Int
        switch observation.end {
        case .stillOpen: return nil
        case .ended(let ms), .broken(let ms, _): atMs = ms
        }
        if observation.hasByeEvent {
            return Finding(problem: "The node was stopped while the stream was open. Try again.")
        }
        return Finding(
            problem: "Something closes the stream after \(formatSeconds(ms: atMs)).",
            fixes: fixes(for: observation) {
                switch $0 {
                case .nginx: "proxy_read_timeout 1h;"
                case .caddy: "stream_timeout 24h    (inside reverse_proxy)"
                case .cloudflare:
                    "start the node with --heartbeat 10s: idle streams are closed after 100 s"
                case .balancer:
                    "aws elbv2 modify-load-balancer-attributes --attributes "
                        + "Key=idle_timeout.timeout_seconds,Value=4000 --load-balancer-arn ARN"
                }
            })
    }

    /// The fixes for the detected proxies, or for all proxies if none was detected.
    private static func fixes(
        for observation: Observation, line: (Proxy) -> String?
    ) -> [Finding.Fix] {
        let found = Proxy.detect(in: observation.fields)
        return (found.isEmpty ? Proxy.allCases : found).compactMap { program in
            line(program).map { Finding.Fix(proxy: program, line: $0) }
        }
    }

    static func formatSeconds(ms: Int) -> String {
        ms < 10_000 ? "\(ms / 1000).\(ms % 1000 / 100) s" : "\((ms + 500) / 1000) s"
    }

    /// The whole verdict as text.
    static func reportText(for observation: Observation) -> String {
        let all = findings(observation)
        guard !all.isEmpty else {
            let first = (observation.arrivalsMs.first ?? 0)
            return
                "No problems found: first bytes after \(first) ms, and the stream was open for "
                + "\(formatSeconds(ms: observation.watchedMs)).\n"
        }
        var text = ""
        for finding in all {
            text += finding.problem + "\n"
            for fix in finding.fixes {
                text += "  \(fix.proxy.rawValue):  \(fix.line)\n"
            }
        }
        return text
    }
}
