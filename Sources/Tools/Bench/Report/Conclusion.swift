/// The result of a run in one sentence, after any limit of the generator and any lost work.
extension Report {
    /// A server whose own memory grows less in the second half of a run has reached its level.
    private static let flatBytesMax = 4.0 * 1024 * 1024
    /// Subscribers that are this late still get all events within any `--drain` that makes sense.
    private static let readDelayNsTolerated: UInt64 = 500_000_000

    var conclusion: String {
        let didNothing = cautions.contains(Self.onlyFailures)
        var sentences = didNothing ? refusals + ["No request succeeded"] : faults + [result]
        if refusals.isEmpty, let bottleneck = bottlenecks.first {
            let limit = "The load generator was the limit, so the server may be faster than this"
            sentences.insert(contentsOf: [limit, bottleneck.text], at: 0)
        } else if refusals.isEmpty, let overloadWaitNs {
            let overload =
                "Replies were so slow that requests waited up to \(TextFormat.duration(ns: overloadWaitNs)) for "
                + "a free connection. The latency includes that: lower the --rate, or raise "
                + "--connections"
            sentences.insert(overload, at: 0)
        } else if !didNothing, let networkResult {
            sentences.append(networkResult)
        }
        return sentences.map(TextFormat.sentence).joined(separator: " ")
    }

    /// Whether all requests succeeded and all events arrived.
    var isComplete: Bool {
        faults.isEmpty && !cautions.contains(Self.onlyFailures) && metricOrZero("conflated") == 0
    }

    /// Whether the server has made a mistake that no limit of the generator explains. A full link or
    /// a subscriber that reads late can keep events from arriving before the run ends.
    var showsServerFault: Bool {
        if !refusals.isEmpty || metricOrZero("duplicates") + metricOrZero("out_of_order") > 0 {
            return true
        }
        let readsLate = (latency("own read delay")?.maximum ?? 0) > Self.readDelayNsTolerated
        return metricOrZero("missed") > 0 && !bottlenecks.contains(.link) && !readsLate
    }

    /// The network's part of the latency that `result` names, beside the server's.
    private var networkResult: String? {
        guard let network, !["hold", "drops", "busy"].contains(command), let main = latencies.first
        else { return nil }
        let parts = network.splitP99(of: main)
        guard parts.serverNs > 0 else { return "The network explains all of that: \(network.text)" }
        return
            "Of that, the network takes \(TextFormat.duration(ns: parts.networkNs)) and the server "
            + TextFormat.duration(ns: parts.serverNs)
    }

    /// The work that was lost, beginning with refusals.
    var faults: [String] {
        func failedRequests(prefix: String) -> Double {
            let explained = refusals.isEmpty ? ["2xx"] : ["2xx", "3xx", "4xx", "5xx"]
            return explained.reduce(metricOrZero(prefix + "requests")) {
                $0 - metricOrZero(prefix + "replies_" + $1)
            }
        }
        let counts: [(Double, String)] = [
            (failedRequests(prefix: ""), "requests failed"),
            // A flood is meant to meet refusals.
            (
                command == "busy" ? 0 : failedRequests(prefix: "publish_"),
                "writes got no answer in time"
            ),
            (metricOrZero("missed"), "deliveries were missed"),
            (metricOrZero("duplicates"), "events came twice"),
            (metricOrZero("out_of_order"), "events came out of order"),
            (metricOrZero("behind_at_end"), "subscribers did not end at the last value"),
            (metricOrZero("quiet_lost"), "of the quiet topic's events were lost"),
            (
                metricOrZero("get_failed") + metricOrZero("others_failed"),
                "GETs of other clients failed"
            ),
        ]
        return refusals
            + counts.filter { $0.0 > 0 }.map { "\(TextFormat.value($0.0, .count)) \($0.1)" }
    }

    private var result: String {
        let arrived = TextFormat.percentRoundedDown(metricOrZero("arrived"))
        switch command {
        case "hold":
            let each = metric("server.own_a_subscriber").map {
                ", at \(TextFormat.value($0, .bytes)) each without the kernel's memory"
            }
            return "\(formattedCount("subscribers_at_end")) subscribers stayed connected"
                + (each ?? "")
        case "drops":
            return "\(arrived) of the events arrived, through \(formattedCount("outages")) outages"
        case "storm":
            guard let ms = metric("last_live") else {
                return "Only \(formattedCount("live_again")) subscribers came back"
            }
            return
                "\(formattedCount("live_again")) subscribers were live again after \(TextFormat.duration(ns: ms * 1e6))"
        case "busy": return "\(arrived) arrived: " + busyResult
        case "push":
            guard latency("delivery") != nil else { return "No event arrived" }
            let stopped = metricOrZero("stopped.subscribers")
            let reading = TextFormat.counted(metricOrZero("subscribers") - stopped, "subscriber")
            return "With \(reading) connected, \(arrived) of the accepted events arrived, "
                + "99 % of them within \(formattedP99("delivery"))"
                + (stopped > 0
                    ? ", beside \(formattedCount("stopped.subscribers")) that stopped reading" : "")
                + (metricOrZero("conflated") > 0
                    ? ". The server could not keep up or has a --bandwidth, and said that it "
                        + "skipped events" : "")
        default:
            guard let name = latencies.first?.name else { return "Nothing was measured" }
            let what = name == "latency" ? "them" : "the \(name)s"
            return
                "\(formattedCount("rate")) replies a second, 99 % of \(what) within \(formattedP99(name))"
        }
    }

    var busyResult: String {
        var text = "\(formattedCount("delivery_rate")) deliveries a second"
        if metric("server.cpu_delivery") != nil {
            text += " at \(formattedCount("server.cpu_delivery")) ns each"
        }
        let refused = metricOrZero("publish_replies_4xx") + metricOrZero("publish_replies_5xx")
        if refused > 0 { text += ", \(TextFormat.value(refused, .count)) writes refused" }
        text +=
            ", p99 of a quiet topic \(formattedP99("quiet topic")) and of a GET \(formattedP99("GET"))"
        guard let grown = metric("server.own_grown") else { return text }
        return text
            + (grown < Self.flatBytesMax
                ? ", memory flat" : ", memory grew by \(TextFormat.value(grown, .bytes))")
    }

    private func formattedCount(_ name: String) -> String {
        TextFormat.value(metricOrZero(name).rounded(), .count)
    }

    private func formattedP99(_ name: String) -> String {
        latency(name)?["p99"].map { TextFormat.duration(ns: Double($0)) } ?? "unknown"
    }
}
