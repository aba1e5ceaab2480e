public import FeatureKit

/// Sensors report numbers, over HTTP or on a port of their own, and pages read them.
///
/// A sensor's latest reading is a record in the table `readings`, and its history a log in
/// `readings-history`. The rules of those tables decide who may do what.
public enum Readings: Feature {
    public static func declare(in server: inout Declarations) {
        let keep = server.option(
            "readings-keep", default: 1000, in: 1...1_000_000,
            help: "How many readings the history of a sensor keeps.")
        let reported = server.counter("readings_stored", help: "Readings that were stored.")
        let sensors = Sensors(keep: keep, reported: reported)

        server.route(.post, "/readings/{sensor}", summary: "Report a reading", bodyMax: 64) {
            call in
            try sensors.store(call.text, of: call["sensor"], unit: call.header("Unit"), for: call) {
                offset in
                call.reply(.created, json: ["offset": offset])
            }
        }

        server.route(.get, "/readings/{sensor}", summary: "Read the latest reading") { call in
            call.record("readings", call["sensor"]).get { reading in
                guard let reading else { throw Refusal(.notFound, "This sensor has no reading") }
                call.reply(json: reading)
            }
        }

        server.route(
            .get, "/readings/{sensor}/csv", summary: "Read the history, and perhaps follow it",
            query: ["after", "follow", "access_token"]
        ) { call in
            call.log("readings-history", call["sensor"]).stream(
                from: call.query("after").map { .after($0) } ?? .start,
                follows: call.query("follow") == "1", as: "text/csv", render: row)
        }

        server.listen("readings", help: "Address for sensors that send lines.") { session, line in
            try sensors.serve(line.split(separator: " ").map(String.init), in: session)
        }
    }
}

private struct Sensors {
    let keep: Setting<Int>
    let reported: Counter

    /// A `Client` is a call or a session, so both ways in share this.
    func store(
        _ text: String, of sensor: String, unit: String?, for client: Client,
        then: @escaping (_ offset: String) -> Void
    ) throws {
        guard let number = Double(text), number.isFinite else {
            throw Refusal(.badRequest, "A reading must be a number")
        }
        let reading: JSON = ["value": number, "unit": unit, "by": client.userName]
        // If the put is refused, the client gets that error, and nothing is appended.
        client.record("readings", sensor).put(reading)
        client.log("readings-history", sensor).append(reading, keep: keep.value) { offset in
            reported.add()
            then(offset)
        }
    }

    func serve(_ words: [String], in session: Session) throws {
        switch (words.first, words.count) {
        case ("AUTH", 2):
            session.signIn(token: words[1])
            session.send("OK\n")
        case ("UNIT", 2):
            session["unit"] = words[1]
            session.send("OK\n")
        case ("PUT", 3):
            try store(words[2], of: words[1], unit: session["unit"], for: session) { offset in
                session.send("OK \(offset)\n")
            }
        case ("FOLLOW", 2):
            session.log("readings-history", words[1]).stream(from: .start, render: row)
        case ("QUIT", 1):
            session.close()
        default:
            throw Refusal(.badRequest, "Send AUTH, UNIT, PUT, FOLLOW or QUIT")
        }
    }
}

private func row(_ entry: LogHandle.Entry) -> String {
    "\(entry.offset),\(entry.value["value"]?.text ?? "")\n"
}
