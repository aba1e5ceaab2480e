/// The result of a run in one sentence, after any limit of the generator and any lost work.
extension Report {
    /// A server whose own memory grows less in the second half of a run has reached its level.
    private static let flatBytesMax = 4.0 * 1024 * 1024
    /// Listeners that are this late still get all events within any `--drain` that makes sense.
    private static let readDelayNsTolerated: UInt64 = 500_000_000

    var answer: String {
        let didNothing = cautions.contains(Self.onlyFailures)
        var sentences = didNothing ? refusals + ["No request succeeded"] : faults + [result]
        if refusals.isEmpty, let bottleneck = bottlenecks.first {
            let limit = "The load generator was the limit, so the server may be faster than this"
            sentences.insert(contentsOf: [limit, bottleneck.text], at: 0)
        } else if refusals.isEmpty, let overloadWaitNs {
            let overload =
                "Replies were so slow that requests waited up to \(Cells.span(overloadWaitNs)) for "
                + "a free connection. The latency includes that: lower the --rate, or raise "
                + "--connections"
            sentences.insert(overload, at: 0)
        } else if !didNothing, let networkResult {
            sentences.append(networkResult)
        }
        return sentences.map(Cells.message).joined(separator: " ")
    }

    /// Whether all requests succeeded and all events arrived.
    var isWhole: Bool {
        faults.isEmpty && !cautions.contains(Self.onlyFailures) && count("conflated") == 0
    }

    /// Whether the server has made a mistake that no limit of the generator explains. A full link or
    /// a listener that reads late can keep events from arriving before the run ends.
    var showsServerFault: Bool {
        if !refusals.isEmpty || count("duplicates") + count("out_of_order") > 0 { return true }
        let readsLate = (latency("own read delay")?.maximum ?? 0) > Self.readDelayNsTolerated
        return count("missed") > 0 && !bottlenecks.contains(.link) && !readsLate
    }

    /// The network's part of the latency that `result` names, beside the server's.
    private var networkResult: String? {
        guard let network, !["hold", "drops", "busy"].contains(command), let main = latencies.first
        else { return nil }
        let parts = network.parts(of: main)
        guard parts.serverNs > 0 else { return "The network explains all of that: \(network.text)" }
        return "Of that, the network takes \(Cells.span(parts.networkNs)) and the server "
            + Cells.span(parts.serverNs)
    }

    /// The work that was lost, beginning with refusals.
    var faults: [String] {
        func failed(_ prefix: String) -> Double {
            let explained = refusals.isEmpty ? ["2xx"] : ["2xx", "3xx", "4xx", "5xx"]
            return explained.reduce(count(prefix + "requests")) {
                $0 - count(prefix + "replies_" + $1)
            }
        }
        let counts: [(Double, String)] = [
            (failed(""), "requests failed"),
            // A flood is meant to meet refusals.
            (command == "busy" ? 0 : failed("publish_"), "writes got no answer in time"),
            (count("missed"), "deliveries were missed"), (count("duplicates"), "events came twice"),
            (count("out_of_order"), "events came out of order"),
            (count("behind_at_end"), "listeners did not end at the last value"),
            (count("quiet_lost"), "of the quiet topic's events were lost"),
            (count("get_failed") + count("others_failed"), "GETs of other clients failed"),
        ]
        return refusals + counts.filter { $0.0 > 0 }.map { "\(Cells.value($0.0, .count)) \($0.1)" }
    }

    private var result: String {
        let arrived = Cells.share(count("arrived"))
        switch command {
        case "hold":
            let each = figure("server.own_a_stream").map {
                ", at \(Cells.value($0, .bytes)) each without the kernel's memory"
            }
            return "\(number("streams_at_end")) streams stayed open" + (each ?? "")
        case "drops":
            return "\(arrived) of the events arrived, through \(number("outages")) outages"
        case "storm":
            guard let ms = figure("last_live") else {
                return "Only \(number("live_again")) listeners came back"
            }
            return "\(number("live_again")) listeners were live again after \(Cells.span(ms * 1e6))"
        case "busy": return "\(arrived) arrived: " + busyResult
        case "push":
            guard latency("delivery") != nil else { return "No event arrived" }
            let stopped = count("stopped.listeners")
            let reading = Cells.counted(count("streams") - stopped, "listener")
            return "With \(reading) connected, \(arrived) of the accepted events arrived, "
                + "99 % of them within \(p99("delivery"))"
                + (stopped > 0
                    ? ", beside \(number("stopped.listeners")) that stopped reading" : "")
                + (count("conflated") > 0
                    ? ". The server could not keep up or has a --bandwidth, and said that it "
                        + "skipped events" : "")
        default:
            guard let name = latencies.first?.name else { return "Nothing was measured" }
            let what = name == "latency" ? "them" : "the \(name)s"
            return "\(number("rate")) replies a second, 99 % of \(what) within \(p99(name))"
        }
    }

    var busyResult: String {
        var text = "\(number("delivery_rate")) deliveries a second"
        if figure("server.cpu_delivery") != nil {
            text += " at \(number("server.cpu_delivery")) ns each"
        }
        let refused = count("publish_replies_4xx") + count("publish_replies_5xx")
        if refused > 0 { text += ", \(Cells.value(refused, .count)) writes refused" }
        text += ", p99 of a quiet topic \(p99("quiet topic")) and of a GET \(p99("GET"))"
        guard let grown = figure("server.own_grown") else { return text }
        return text
            + (grown < Self.flatBytesMax
                ? ", memory flat" : ", memory grew by \(Cells.value(grown, .bytes))")
    }

    private func number(_ name: String) -> String { Cells.value(count(name).rounded(), .count) }

    private func p99(_ name: String) -> String {
        latency(name)?["p99"].map { Cells.span(Double($0)) } ?? "unknown"
    }
}
