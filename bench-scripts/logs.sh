#!/bin/bash
# Logs: the rate of appends beside that of PUT, the time from an append to its reader, and the cost of a delivery.
#
# The node is pinned to one CPU and the generator to another. Runs are interleaved, ratios are taken
# within a round, and figures are medians over the rounds. Each run has a new node, because logs grow.
# Ends with PASS or FAIL for each bar; exits 3 when one failed. About five minutes.
#
#   bench-scripts/logs.sh
#   PARTS=follow LOGS=1000 bench-scripts/logs.sh
#   PARTS=crowd bench-scripts/logs.sh
#
#   PARTS         of: everysec always follow crowd                                  (all)
#                   everysec, always   values of 256 bytes on 10,000 keys, with this --fsync
#                   follow             one reader for each of LOGS logs, RATE appends a second at random
#                   crowd              the node's CPU time for a delivery of one busy log, beside that of messages
#   SUBSCRIBERS   of crowd                                                          (1000)
#   LOGS, RATE    of follow; it needs a few more open files than LOGS               (10000, 2000)
#   PIPELINE      requests that a connection sends together                        (1)
#   ROUNDS, SECONDS_EACH                                                            (3, 5)
#   REALTIME=1, SERVER_CPUS, CLIENT_CPUS, NEEDLETAIL, BENCH                         as in servers.sh
set -euo pipefail
cd "$(dirname "$0")/.."
. bench-scripts/servers.sh

PARTS=${PARTS:-everysec always follow crowd} SUBSCRIBERS=${SUBSCRIBERS:-1000}
ROUNDS=${ROUNDS:-3} SECONDS_EACH=${SECONDS_EACH:-5} LOGS=${LOGS:-10000} RATE=${RATE:-2000} PIPELINE=${PIPELINE:-1}
(($# == 0)) || refuse "takes no arguments; its settings are in the environment, see its first lines"
for part in $PARTS; do
    [[ $part =~ ^(everysec|always|follow|crowd)$ ]] || refuse "no part is called $part"
done
need_needletail
need_bench
need curl curl
read -r port[node] < <(free_ports 1)
mkdir "$temp/results"

# run RESULT FSYNC COMMAND ARGUMENTS…
run() {
    echo "$script: $1" >&2
    start_needletail node --shards 1 --fsync "$2"
    sign_in node
    bench "$3" "127.0.0.1:${port[node]}" "${auth[@]}" --pid "${pid[node]}" --duration "$SECONDS_EACH" --size 256 \
        --quiet --json "${@:4}" >"$temp/results/$1" || fail "$1 could not be run"
    stop node
    rm -rf "${dir[node]:?}"/*
}

appends=(--publish-method POST --publish-path '/bench/append/{key}')
for ((round = 1; round <= ROUNDS; round++)); do
    for part in $PARTS; do
        if [[ $part == follow ]]; then
            run "follow.append.$round" everysec push "${appends[@]}" --subscribers "$LOGS" --keys "$LOGS" --rate "$RATE" \
                --subscribe-path '/bench/subscribe/{key}?from=end' --warmup 2s --drain 5s
        elif [[ $part == crowd ]]; then
            for kind in messages log; do
                crowd=(busy "--$kind" --subscribers "$SUBSCRIBERS" --size 200)
                run "crowd.SSE.$kind.$round" everysec "${crowd[@]}"
                run "crowd.WebSocket.$kind.$round" everysec "${crowd[@]}" --ws
            done
        else
            run "$part.put.$round" "$part" put --pipeline "$PIPELINE"
            run "$part.append.$round" "$part" put --pipeline "$PIPELINE" "${appends[@]}"
        fi
    done
done

python3 - "$temp/results" "$ROUNDS" "$LOGS" "$SUBSCRIBERS" $PARTS <<'PYTHON'
import json, sys
from statistics import median

folder, rounds, logs, subscribers, *parts = sys.argv[1:]
failed = False

def runs(name): return [json.load(open(f"{folder}/{name}.{number + 1}")) for number in range(int(rounds))]
def figure(run, name): return run["metrics"].get(name, 0)

def bar(text, holds, found):
    global failed
    failed |= not holds
    print("PASS" if holds else "FAIL", f"{text}: {found}")

def all_arrive(appends):
    faults = sum(figure(run, name) for run in appends
                 for name in ("missed", "duplicates", "out_of_order", "behind_at_end", "subscriber_disconnects", "lagged"))
    bar("every entry arrives once and in order", faults == 0, f"{faults:.0f} faults")

def crowd(protocol):
    entries, messages = ([figure(run, "server.cpu_delivery") for run in runs(f"crowd.{protocol}.{kind}")] for kind in ("log", "messages"))
    ratio = median(entry / message if entry and message else float("inf") for entry, message in zip(entries, messages))
    bar(f"{subscribers} subscribers over {protocol}, an entry costs at most 1.4 times a message", ratio <= 1.4,
        f"{ratio:.2f} ({median(entries):.0f} and {median(messages):.0f} ns a delivery)")
    all_arrive(runs(f"crowd.{protocol}.log"))

for part in parts:
    if part == "crowd":
        crowd("SSE")
        crowd("WebSocket")
        continue
    appends = runs(f"{part}.append")
    if part == "follow":
        p99, read = (median(run["latencies_ns"][row]["p99"] for run in appends) / 1e6 for row in ("by the kernel", "delivery"))
        bar(f"{logs} logs followed, p99 from append to reader under 5 ms", p99 < 5, f"{p99:.2f} ms, {read:.2f} ms as read")
        all_arrive(appends)
        continue
    puts = runs(f"{part}.put")
    refused = sum(figure(run, "requests") - figure(run, "replies_2xx") for run in puts + appends)
    ratio = median(figure(append, "rate") / figure(put, "rate") for append, put in zip(appends, puts))
    rates = [median(figure(run, "rate") for run in each) for each in (appends, puts)]
    bar(f"--fsync {part}, appends at 0.9 or more of PUT's rate", ratio >= 0.9 and refused <= 0,
        f"{ratio:.2f} ({rates[0]:,.0f} and {rates[1]:,.0f} a second, {max(refused, 0):.0f} refused)")
sys.exit(3 if failed else 0)
PYTHON
