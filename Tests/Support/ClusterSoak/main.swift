import Cluster
import Glibc
import Simulation

/// `cluster-soak [SEEDS] [FIRST] [FLAW]`: simulated storms over a cluster. A seed that finds something
/// is printed with the command that replays it, and the exit status is 1. With the name of a flaw, or
/// `flaws` for all, a rule is left out, and the first seed that notices is printed. With `home`,
/// `spread` or `ordered`, only the storms over the write lease, moving groups or ordered tables run.
let arguments = Array(CommandLine.arguments.dropFirst())
let seeds = arguments.first.flatMap { UInt64($0) } ?? 100_000
let first = arguments.dropFirst().first.flatMap { UInt64($0) } ?? 0
let named = arguments.dropFirst(2).first

func firstFinding(_ flaw: Flaw) -> Finding? {
    for seed in first..<first + seeds {
        do throws(Finding) {
            try flaw.runTrial(seed: seed)
        } catch { return error }
    }
    return nil
}

if let named, !["home", "spread", "ordered"].contains(named) {
    let flaws = named == "flaws" ? Flaw.allCases : Flaw(rawValue: named).map { [$0] } ?? []
    var missed = flaws.isEmpty
    for flaw in flaws {
        let finding = firstFinding(flaw)
        print("\(flaw.rawValue): \(finding.map(\.description) ?? "not noticed")")
        missed = missed || finding == nil
    }
    exit(missed ? 1 : 0)
}

var counts = EventualTrial.Counts()
var ordered = EventualTrial.Counts()
var strong = StrongTrial.Counts()
var lease = LeaseTrial.Counts()
let trace: ((String) -> Void)? = seeds == 1 ? { print($0) } : nil
var forwarded = ForwardTrial.Counts()
var spread = SpreadTrial.Counts()
var found = 0
for seed in first..<first + seeds {
    do throws(Finding) {
        if named == "ordered" || named == nil {
            ordered.add(try EventualTrial.run(seed: seed, ordersTables: true, trace: trace))
        }
        if named == "ordered" { continue }
        // Storms over moving groups and over the home take far longer than the others.
        if named == "spread" || named == nil && (seeds == 1 || seed % 23 == 0) {
            spread.add(try SpreadTrial.run(seed: seed, trace: trace))
        }
        if named == "spread" { continue }
        if named != nil || seeds == 1 || seed % 20 == 0 {
            lease.add(try LeaseTrial.run(seed: seed, trace: trace))
        }
        if named != nil || seeds == 1 || seed % 20 == 10 {
            lease.add(try LeaseTrial.run(seed: seed, isSpread: true, trace: trace))
        }
        guard named == nil else { continue }
        counts.add(try EventualTrial.run(seed: seed, trace: trace))
        strong.add(try StrongTrial.run(seed: seed))
        if seeds == 1 || seed % 20 == 0 { try FeedTrial.run(seed: seed) }
        if seeds == 1 || seed % 10 == 0 { forwarded.add(try ForwardTrial.run(seed: seed)) }
        strong.add(try StrongTrial.run(seed: seed, isSpread: true))
        strong.add(try StrongTrial.run(seed: seed, losesTail: true))
    } catch {
        print("\(error)\n  replay: cluster-soak 1 \(seed)")
        found += 1
        if found == 20 { break }
    }
}
print("\(seeds) seeds, \(found) findings\neventual: \(counts)\nstrong: \(strong)\nhome: \(lease)")
print("passed: \(forwarded)\nspread: \(spread)\nordered: \(ordered)")
exit(found == 0 ? 0 : 1)
