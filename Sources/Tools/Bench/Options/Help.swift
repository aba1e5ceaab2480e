/// The page that `--help` prints.
enum Help {
    private static let columns = 100
    private static let docColumn = 34

    static let text: String = {
        var text = """
            needletail-bench: a load generator for Needletail and similar servers.

            Usage: needletail-bench [measure] [TARGET] [options]
                   needletail-bench get|put|mixed|push|busy|hold|drops|resp [TARGET] [options]
                   needletail-bench verify|storm [options]
                   needletail-bench --compare A.json B.json ... [--html FILE]
                   needletail-bench --help

            TARGET is HOST:PORT or http[s]://HOST:PORT/PATH. A PATH is requested as given, with {key}
            replaced by a key. Without a PATH, the keys of --table are requested. The default is the
            systemd service, which needs sudo, or else 127.0.0.1:6660.

              measure  check push latency, GET latency and memory of a running node against the
                       promises, and remove the keys afterwards; the default command
              get      read over HTTP: the path, or keys of the table
              put      write keys
              mixed    read and write keys; --reads is the share of reads
              push     write events, which --subscribers receive over SSE; reports the
                       latency (also by kernel receive time, and to the last subscriber), and missed,
                       duplicate, reordered and stale events
              busy     write to one topic at full speed; reports deliveries a second, the share delivered,
                       and the latency of a quiet topic and of a GET under that load
              hold     keep idle --subscribers connected; reports the server's cost for each
              drops    like push, but subscribers keep losing their network; reports the share of events
                       delivered, and whether every subscriber ends with its key's latest state
              storm    restart a node, so that all --subscribers reconnect at once; reports the time until
                       the last one is back, and the latency for other clients meanwhile
              resp     GET, SET, INCR, LPUSH, LPOP or PING over RESP, against any Redis
              verify   start a node, run the standard workload, and check each performance target;
                       exits 1 if one is missed

            Examples
              sudo needletail-bench --html report.html
              needletail-bench https://events.example.org --header "Authorization: Bearer $TOKEN"
              sudo needletail-bench --label small --json > small.json
              needletail-bench --compare small.json large.json --html comparison.html
              needletail-bench push 127.0.0.1:8080 --peer nchan
              needletail-bench get 127.0.0.1:6660/health --duration 5s
              needletail-bench mixed --rate 20000 --keys 100000 --distribution zipf --fill --user me
              needletail-bench push --subscribers 5000 --rate 20 --user me --pid $(pidof needletail)
              needletail-bench push --h2 100 --subscribers 100000 --keys 100000 --rate 1000 --user me
              needletail-bench busy --messages --flood --user me --pid $(pidof needletail)
              needletail-bench drops --log --user me
              needletail-bench verify --html my-vps.html
              needletail-bench resp 127.0.0.1:6379 --command set --pipeline 16

            """
        for section in Option.Section.allCases {
            text += "\n\(section.rawValue)\n"
            for option in Option.table where option.section == section {
                let head = "  \(option.spelling) \(option.placeholder)"
                let body = wrapped(option.doc)
                text +=
                    head.count + 2 <= docColumn
                    ? head + body.dropFirst(head.count) : head + "\n" + body
            }
        }
        return text + """

            Durations are seconds, or have the unit ms, s, m or h. Sizes are bytes, or have the unit KiB
            or MiB. If an option is repeated, the last one wins. Over a network, the round trip is
            measured first, and the promises apply to the time above it. If the load generator was
            the limit, the result says so first, and names the remedy.
            Exit codes: 0 success, 1 the run failed, the server refused work, or a promise was missed,
            2 no verdict on a promise, 64 usage error.

            """
    }()

    private static func wrapped(_ text: String) -> String {
        let margin = String(repeating: " ", count: docColumn)
        return TextFormat.wrapped(text, columns: columns - docColumn).map { margin + $0 + "\n" }
            .joined()
    }
}
