#!/bin/bash
# GET, PUT and push on 1, 2, 4… shards, up to the machine's processors. Prints a table and draws the curve.
#
# The node gets one processor for each shard, from one half of the cores. The load generator gets up to twice as many
# from the other half. A larger node shares processors with the generator, and the result says so. Where the generator
# is the limit, the node's processor time for each operation says more than the rate.
#
# GET and PUT go to 100,000 records of 348 bytes, in pipelines of 16 on 32 connections for each shard. Push writes one
# key at full speed, and counts the deliveries to its SSE subscribers. The node writes its journal to $TMPDIR, so a
# slow disk there limits PUT. Each number of shards takes about 40 seconds.
#
#   bench-scripts/cores.sh
#   SHARDS="1 8" ROUNDS=5 bench-scripts/cores.sh
#   bench-scripts/cores.sh --plan      only prints who gets which processors
#
#   SHARDS        the numbers of shards                           (1, 2, 4… and the number of processors)
#   ROUNDS        of each run                                     (3)
#   SECONDS_EACH  of one run                                      (3)
#   SUBSCRIBERS   the subscribers of push, for each shard         (250)
#   OUT           the result; its SVG is written beside it        (bench-results/cores.json)
#
# servers.sh has the settings that all scripts share. This one sets SERVER_CPUS and CLIENT_CPUS itself. To use only a
# part of the machine, start it with taskset.
set -euo pipefail
cd "$(dirname "$0")/.."
. bench-scripts/servers.sh

ROUNDS=${ROUNDS:-3}
SECONDS_EACH=${SECONDS_EACH:-3}
SUBSCRIBERS=${SUBSCRIBERS:-250}
OUT=${OUT:-bench-results/cores.json}
[[ $* == "" || $* == --plan ]] || refuse "takes only --plan; its settings are in the environment, see its first lines"
for name in ROUNDS SECONDS_EACH SUBSCRIBERS; do
    [[ ${!name} =~ ^[1-9][0-9]*$ ]] || refuse "$name is ${!name}, but must be a whole number above 0"
done
need python3 python3

# One line for each number of shards, after a heading.
python3 - "${SHARDS:-}" >"$temp/plan" <<'PYTHON'
import os, subprocess, sys
allowed, cores = os.sched_getaffinity(0), {}
for line in subprocess.check_output(["lscpu", "--parse=CPU,SOCKET,CORE"], text=True).splitlines():
    if not line.startswith("#"):
        cpu, socket, core = (int(field or 0) for field in line.split(","))
        if cpu in allowed:
            cores.setdefault((socket, core), []).append(cpu)
cores = [cores[key] for key in sorted(cores)]

# Two hyperthreads of one core slow each other down. So each side uses all its cores before any second thread.
def first_threads_first(cores):
    return [cpu for _, cpu in sorted((thread, cpu) for core in cores for thread, cpu in enumerate(core))]
node_half = first_threads_first(cores[: len(cores) // 2])
generator_half = first_threads_first(cores[len(cores) // 2 :])

# The limit of both --shards and --threads.
shards_max = min(len(allowed), 256)
counts = sys.argv[1].split() or [2**power for power in range(shards_max.bit_length())] + [shards_max]
if not all(str(count).isdigit() and 1 <= int(count) <= shards_max for count in counts):
    sys.exit(f"cores.sh: SHARDS is {sys.argv[1]}, but must be numbers from 1 to {shards_max}")
print("shards cores shared threads node generator")
for shards in sorted(set(map(int, counts))):
    node = (node_half + generator_half[::-1])[:shards]
    generator = generator_half[: min(2 * shards, shards_max)]
    if shards > len(node_half):
        generator = (generator_half + node_half[::-1])[:shards]
    node_cores = [set(core) for core in cores if set(core) & set(node)]
    shared = "yes" if any(core & set(generator) for core in node_cores) else "no"
    lists = [",".join(map(str, sorted(side))) for side in (node, generator)]
    print(shards, len(node_cores), shared, len(generator), *lists)
PYTHON
if [[ $* == --plan ]]; then
    cat "$temp/plan"
    exit
fi
mapfile -t -s 1 plan <"$temp/plan"

need_needletail
need_bench
need curl curl
# The node keeps some files for itself, and some sockets for clients that do not subscribe.
files=$((${plan[-1]%% *} * SUBSCRIBERS * 11 / 10 + 1000))
(($(ulimit -Hn) >= files)) || refuse "push needs $files open files: raise ulimit -Hn, or lower SUBSCRIBERS"
port[node]=$(free_ports 1)
keep_memory

# measure WORK COMMAND OPTIONS…: one run of needletail-bench, which adds a line to $temp/runs.
measure() {
    bench "$2" "127.0.0.1:${port[node]}" "${auth[@]}" "${@:3}" --threads "$threads" --pid "${pid[node]}" \
        --duration "$SECONDS_EACH" --warmup 500ms --quiet --json >"$temp/run" || fail "$1 failed with --shards $shards"
    python3 - "$temp/run" "$1" "$shards" "$cores" "$shared" >>"$temp/runs" <<'PYTHON'
import json, sys
file, work, shards, cores, shared = sys.argv[1:]
result = json.load(open(file))
figures = result["metrics"]
if work == "Push":
    rate = figures["delivery_rate"]
    is_valid = figures["subscribers_at_end"] == figures["subscribers"] and not figures["missed"]
else:
    rate = figures["rate"]
    is_valid = figures["replies_2xx"] >= figures["requests"] * 0.999
if not (rate and is_valid):
    sys.exit(f"cores.sh: {work} lost work with --shards {shards}")
cpu_us = round(figures["server.cpu_user"] + figures["server.cpu_system"], 4)
print(json.dumps(dict(work=work, shards=int(shards), cores=int(cores), shared=shared == "yes",
                      limited=bool(result["bottlenecks"]), rate=rate, cpu=cpu_us)))
PYTHON
}

# Each round visits every number of shards, so a noisy minute does not bend the curve at one point.
for ((round = 1; round <= ROUNDS; round++)); do
    for line in "${plan[@]}"; do
        read -r shards cores shared threads SERVER_CPUS CLIENT_CPUS <<<"$line"
        echo "$script: round $round of $ROUNDS, --shards $shards" >&2
        start_needletail node --shards "$shards"
        # A user who writes faster than snapshots compact the journal gets 503, and a backend does not.
        auth=(--header "Authorization: Bearer $("$NEEDLETAIL" token --backend --read '*' --write '*' --dir "${dir[node]}")")
        records=(--keys 100000 --size 348 --connections $((32 * shards)) --pipeline 16)
        measure GET get "${records[@]}" --fill
        measure PUT put "${records[@]}"
        # With two batches in flight, the node sends one while the generator reads the other.
        measure Push busy --subscribers $((SUBSCRIBERS * shards)) --connections 2 --pipeline 64
        stop node
        rm -rf "${dir[node]}"
        dir=()
    done
done

mkdir -p "$(dirname "$OUT")"
python3 - "$temp/runs" "$(machine)" "$("$NEEDLETAIL" --version | awk 'NR == 1 { print $2 }')" "$SUBSCRIBERS" >"$OUT" <<'PYTHON'
import json, sys, time
runs, machine, version, subscribers = sys.argv[1:]
print(json.dumps(dict(format="cores", date=time.strftime("%Y-%m-%d", time.gmtime()), machine=machine, version=version,
                      subscribers=int(subscribers), runs=list(map(json.loads, open(runs))))))
PYTHON
bench-scripts/graph --table "$OUT"
bench-scripts/graph "$OUT" >"${OUT%.json}.svg"
echo "The curve is in ${OUT%.json}.svg"
