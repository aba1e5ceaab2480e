/// A problem between a stream and its reader, and the configuration line that fixes it.
struct Finding: Equatable {
    var what: String
    /// The configuration to add, for each proxy that may cause the problem.
    var cures: [Cure] = []

    struct Cure: Equatable {
        var program: Middleman
        var line: String
    }
}

/// A proxy in front of the node, recognised by the headers that it adds.
enum Middleman: String, CaseIterable {
    case nginx
    case caddy = "Caddy"
    case cloudflare = "Cloudflare"
    case balancer = "AWS load balancer"

    static func found(in fields: [String: String]) -> [Middleman] {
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

    static func findings(_ seen: Observation) -> [Finding] {
        if let refusal = refusal(seen) { return [refusal] }
        var all: [Finding] = []
        if let coding = seen.fields["content-encoding"], coding != "identity" {
            all.append(
                Finding(
                    what:
                        "Something compresses the stream (\(coding)), which delays its events.",
                    cures: cures(seen) {
                        switch $0 {
                        case .nginx: "gzip off;"
                        case .caddy: "exclude text/event-stream from encode, or remove encode"
                        case .cloudflare:
                            "Rules, Compression Rules: disable compression for this path"
                        case .balancer: nil
                        }
                    }))
        }
        if let held = held(seen) { all.append(held) }
        if let cut = cut(seen) { all.append(cut) }
        return all
    }

    private static func refusal(_ seen: Observation) -> Finding? {
        switch seen.status {
        case 200:
            let type = seen.fields["content-type"] ?? "nothing"
            if type.hasPrefix("text/event-stream") {
                guard seen.hasLength else { return nil }
                return Finding(
                    what: "The proxy sent its own reply instead of the node's stream: is the node "
                        + "running?")
            }
            return Finding(
                what:
                    "The reply is \(type), not a stream. Request /TABLE/subscribe/KEY, and check "
                    + "that the proxy forwards this path to the node.")
        case 301, 302, 307, 308:
            return Finding(
                what:
                    "The address has moved to \(seen.fields["location"] ?? "elsewhere"): use that one."
            )
        case 401, 403:
            return Finding(
                what: "The node needs a token (\(seen.status)): add ?access_token=… to the address."
            )
        case 502, 503, 504:
            return Finding(
                what:
                    "The proxy does not reach the node (\(seen.status)): is it running, and at the address "
                    + "in the proxy's configuration?")
        default: return Finding(what: "The reply has status \(seen.status) instead of 200.")
        }
    }

    private static func held(_ seen: Observation) -> Finding? {
        let isLate = (seen.arrivalsMs.first ?? seen.watchedMs) - seen.headMs > firstBytesMs
        let times = [seen.headMs] + seen.arrivalsMs + [seen.watchedMs]
        let silence = zip(times, times.dropFirst()).map { $1 - $0 }.max() ?? 0
        guard isLate || silence > silenceMs else { return nil }
        let how =
            isLate
            ? "the first line of the stream had not arrived after \(seconds(firstBytesMs))"
            : "nothing arrived for \(seconds(silence)), but the node sends a heartbeat every 15 s"
        return Finding(
            what: "Something buffers the stream: \(how).",
            cures: cures(seen) {
                switch $0 {
                case .nginx: "proxy_buffering off;"
                case .caddy: "flush_interval -1    (inside reverse_proxy)"
                case .cloudflare:
                    "turn off what rewrites replies on this path: Workers, Rocket Loader"
                case .balancer: nil
                }
            })
    }

    private static func cut(_ seen: Observation) -> Finding? {
        let atMs: Int
        switch seen.end {
        case .stillOpen: return nil
        case .ended(let ms), .broken(let ms, _): atMs = ms
        }
        if seen.hasByeEvent {
            return Finding(what: "The node was stopped while the stream was open. Try again.")
        }
        return Finding(
            what: "Something closes the stream after \(seconds(atMs)).",
            cures: cures(seen) {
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
    private static func cures(
        _ seen: Observation, _ line: (Middleman) -> String?
    ) -> [Finding.Cure] {
        let found = Middleman.found(in: seen.fields)
        return (found.isEmpty ? Middleman.allCases : found).compactMap { program in
            line(program).map { Finding.Cure(program: program, line: $0) }
        }
    }

    static func seconds(_ ms: Int) -> String {
        ms < 10_000 ? "\(ms / 1000).\(ms % 1000 / 100) s" : "\((ms + 500) / 1000) s"
    }

    /// The whole verdict as text.
    static func text(_ seen: Observation) -> String {
        let all = findings(seen)
        guard !all.isEmpty else {
            let first = (seen.arrivalsMs.first ?? 0)
            return
                "No problems found: first bytes after \(first) ms, and the stream was open for "
                + "\(seconds(seen.watchedMs)).\n"
        }
        var text = ""
        for finding in all {
            text += finding.what + "\n"
            for cure in finding.cures {
                text += "  \(cure.program.rawValue):  \(cure.line)\n"
            }
        }
        return text
    }
}
