#!/bin/bash
# Redis' protocol: needletail beside redis-server, the same commands, in one run.
#
# Each server has one CPU and the generator another. Runs are interleaved, ratios are taken within a
# round and are medians over the rounds. The server's processor time for a command stands beside its
# rate: at one request a connection the generator is mostly the one at its limit, and two servers then
# show its rate. Ends with PASS or FAIL for each bar whose part took part; exits 3 when one failed.
# About twelve minutes.
#
#   bench-scripts/resp.sh
#   PARTS=plain ROUNDS=5 bench-scripts/resp.sh
#
#   PARTS        of: plain everysec always others members streams memory small      (all)
#                plain      GET and SET without persistence; needletail, which always has a log,
#                           never syncs it
#                everysec   SET with logs that are synced each second
#                always     SET with logs that are synced before each reply
#                others     INCR, LPUSH, LPOP; and MSET of ten, by redis-benchmark
#                memory     what 100,000 records take
#                members    HSET, HGET, SADD, SINTER, ZADD, ZRANGE, by redis-benchmark; judged by
#                           processor time
#                streams    XADD of 256 bytes, plain and with MAXLEN ~; judged by processor time
#                           beside Valkey's, or else redis-server's
#                small      what 100,000 hashes, sets and sorted sets of ten members take
#   VALKEY       Valkey 9's server, which takes part in `members`, `streams`, `small` (valkey-server, if there)
#   ROUNDS       runs of each                                                       (3)
#   SECONDS_EACH of one run                                                         (3)
#   SIZE         bytes of a value                                                   (348)
#   CONNECTIONS                                                                     (50)
#   IO           needletail's driver                                                (auto)
#   REALTIME=1, SERVER_CPUS, CLIENT_CPUS, NEEDLETAIL, BENCH                         as in get.sh
set -euo pipefail
cd "$(dirname "$0")/.."
. bench-scripts/servers.sh

PARTS=${PARTS:-plain everysec always others members streams memory small}
VALKEY=${VALKEY:-$(command -v valkey-server || true)}
ROUNDS=${ROUNDS:-3}
SECONDS_EACH=${SECONDS_EACH:-3}
SIZE=${SIZE:-348}
CONNECTIONS=${CONNECTIONS:-50}
IO=${IO:-auto}
records=100000
(($# == 0)) || refuse "takes no arguments; its settings are in the environment, see its first lines"
for part in $PARTS; do
    [[ $part =~ ^(plain|everysec|always|others|members|streams|memory|small)$ ]] || refuse "no part is called $part"
done
[[ $ROUNDS =~ ^[1-9][0-9]?$ && $SECONDS_EACH =~ ^[1-9][0-9]?$ ]] ||
    refuse "ROUNDS and SECONDS_EACH are numbers from 1 to 99"
has() { [[ " $PARTS " == *" $1 "* ]]; }
say() { echo "$script: $*" >&2; }

need_bench
need_needletail
need curl curl
need redis-server redis-server
need redis-benchmark redis-tools
read -r port[needletail] port[redis] port[valkey] < <(free_ports 3)
keep_memory
rows=$temp/rows
touch "$rows"

# up PERSISTENCE: both servers, empty. redis never writes its log anew, needletail every 256 MiB.
up() {
    local redis=(--appendonly yes --appendfsync "$1") ours=$1
    if [[ $1 == none ]]; then redis=(--appendonly no) ours=no; fi
    rm -rf "$temp/redis" "$temp/data.needletail"
    mkdir "$temp/redis"
    unset "dir[needletail]"
    start_needletail needletail --shards 1 --io "$IO" --fsync "$ours" --snapshot-after 256MiB
    start redis redis-server --port "${port[redis]}" --bind 127.0.0.1 --dir "$temp/redis" --save '' \
        --auto-aof-rewrite-percentage 0 "${redis[@]}"
    servers=(needletail redis)
}
also_valkey() {
    [[ $VALKEY ]] || return 0
    start valkey "$VALKEY" --port "${port[valkey]}" --bind 127.0.0.1 --dir "$temp/redis" --save ''
    servers+=(valkey)
}
down() {
    local server
    for server in "${servers[@]}"; do stop "$server"; done
}
# fill SERVER COMMAND KEY KEYS MEMBERS: collections named KEY and twelve digits, as redis-benchmark writes them.
fill() {
    awk -v verb="$2" -v key="$3" -v keys="$4" -v members="$5" '
        function word(text) { printf "$%d\r\n%s\r\n", length(text), text }
        BEGIN {
            for (k = 0; k < keys; k++) {
                printf "*%d\r\n", 2 + members * (verb == "SADD" ? 1 : 2)
                word(verb); word(sprintf("%s%012d", key, k))
                for (m = 0; m < members; m++) {
                    if (verb == "ZADD") word((k + m * 37) % 1000)
                    word("member:" m * (k % 2 + 1))
                    if (verb == "HSET") word("value:" k)
                }
            }
        }' | redis-cli -p "${port[$1]}" --pipe >/dev/null
}
resident() { awk '/VmRSS/ { print $2 / 1024 }' "/proc/${pid[$1]}/status"; }
# Processor time of a server so far, in microseconds.
spent() { awk -v hz="$(getconf CLK_TCK)" '{ sub(/^.*\) /, ""); print ($12 + $13) * 1000000 / hz }' "/proc/${pid[$1]}/stat"; }
# row WORK SERVER RATE CPU BUSY
row() { printf '%s\t%s\t%s\t%s\t%s\n' "$@" >>"$rows"; }

# ours WORK COMMAND DEPTH [REQUESTS]: needletail-bench on both, for a time or for so many requests.
ours() {
    local server span=(--duration "$SECONDS_EACH" --warmup 1s)
    [[ ${4:-} ]] && span=(--requests "$4")
    for server in needletail redis; do
        bench resp "127.0.0.1:${port[$server]}" --command "$2" --keys "$records" --size "$SIZE" --pipeline "$3" \
            --connections "$CONNECTIONS" "${span[@]}" --pid "${pid[$server]}" --quiet --json \
            >"$temp/run" || fail "$1 of $server could not be run"
        row "$1" $server $(python3 - "$temp/run" <<'PYTHON'
import json, sys
f = json.load(open(sys.argv[1]))["figures"]
if f.get("replies_2xx", 0) < f["requests"] * 0.999: sys.exit("errors instead of replies")
cpu = f["server.cpu_user"] + f["server.cpu_system"]
print(f["rate"], cpu, f["rate"] * cpu / 1e4)
PYTHON
)
    done
}
# theirs WORK DEPTH REQUESTS REPETITIONS COMMAND…: redis-benchmark on both.
theirs() {
    local work=$1 depth=$2 requests=$3 server before after rate began
    shift 3
    for server in "${servers[@]}"; do
        before=$(spent $server) began=$(date +%s%N)
        rate=$(taskset -c "$CLIENT_CPUS" "${realtime[@]}" redis-benchmark -p "${port[$server]}" -c "$CONNECTIONS" \
            -P "$depth" -n "$requests" -r "$records" --csv "$@" | tail -n 1 | awk -F '","' '{ print $2 }')
        after=$(spent $server)
        row "$work" $server "$rate" "$(awk -v s="$((${after%.*} - ${before%.*}))" -v n="$requests" 'BEGIN { print s / n }')" \
            "$(awk -v s="$((${after%.*} - ${before%.*}))" -v t="$(($(date +%s%N) - began))" 'BEGIN { print s * 100000 / t }')"
    done
}

value=$(head -c "$SIZE" /dev/zero | tr '\0' x)
for persistence in none everysec always; do
    part=$persistence
    [[ $part == none ]] && part=plain
    has "$part" || continue
    up $persistence
    [[ $part == plain ]] && bench resp "127.0.0.1:${port[needletail]}" --command get --keys "$records" --size "$SIZE" \
        --fill --requests 1 --connections 1 --quiet >/dev/null
    [[ $part == plain ]] && bench resp "127.0.0.1:${port[redis]}" --command get --keys "$records" --size "$SIZE" \
        --fill --requests 1 --connections 1 --quiet >/dev/null
    for round in $(seq 1 "$ROUNDS"); do
        for depth in 1 16; do
            say "$part, P$depth, round $round"
            if [[ $part == plain ]]; then
                ours "GET P$depth" get "$depth"
                ours "SET P$depth" set "$depth"
            else
                ours "SET P$depth, $part" set "$depth"
            fi
        done
    done
    down
done

if has others; then
    up none
    for round in $(seq 1 "$ROUNDS"); do
        for depth in 1 16; do
            say "others, P$depth, round $round"
            count=$((SECONDS_EACH * 30000 * (depth == 1 ? 1 : 4)))
            ours "INCR P$depth" incr "$depth"
            # As many are popped as were pushed: to pop from what is not there costs next to nothing.
            ours "LPUSH P$depth" lpush "$depth" $((count * 2))
            ours "LPOP P$depth" lpop "$depth" $((count * 2))
            ten=()
            for _ in {1..10}; do ten+=(key:__rand_int__ "$value"); done
            theirs "MSET of 10, P$depth" "$depth" "$((count / 4))" MSET "${ten[@]}"
        done
    done
    down
fi

if has members; then
    up none
    also_valkey
    for server in "${servers[@]}"; do fill "$server" SADD tags: 2 20; done
    for round in $(seq 1 "$ROUNDS"); do
        for depth in 1 16; do
            say "members, P$depth, round $round"
            count=$((SECONDS_EACH * 30000 * (depth == 1 ? 1 : 8)))
            for line in "HSET hash field:__rand_int__ __rand_int__" "HGET hash field:__rand_int__" \
                "SADD set member:__rand_int__" "SINTER tags:000000000000 tags:000000000001" \
                "ZADD ranking __rand_int__ member:__rand_int__" "ZRANGE ranking 0 9 WITHSCORES"; do
                read -ra words <<<"$line"
                theirs "${words[0]} P$depth" "$depth" "$count" "${words[@]}"
            done
        done
    done
    down
fi

if has streams; then
    entry=$(head -c 256 /dev/zero | tr '\0' x)
    for round in $(seq 1 "$ROUNDS"); do
        up none
        also_valkey
        for depth in 1 16; do
            say "streams, P$depth, round $round"
            count=$((SECONDS_EACH * 30000 * (depth == 1 ? 1 : 8)))
            theirs "XADD P$depth" "$depth" "$count" XADD "long$depth" '*' data "$entry"
            theirs "XADD MAXLEN ~ P$depth" "$depth" "$count" XADD capped MAXLEN '~' 10000 '*' data "$entry"
        done
        down
    done
fi

if has small; then
    [[ $VALKEY ]] || say "small: no Valkey, so its bar is not judged; give VALKEY"
    for kind in HSET:hashes SADD:sets ZADD:zsets; do
        say "small ${kind#*:}"
        up none
        also_valkey
        for server in "${servers[@]}"; do fill "$server" "${kind%:*}" key: "$records" 10; done
        # Each server gives back the buffers of a burst after a second or two.
        sleep 3
        for server in "${servers[@]}"; do row "memory of small ${kind#*:}" "$server" "$(resident "$server")" 0 0; done
        down
    done
fi

if has memory; then
    for round in $(seq 1 "$ROUNDS"); do
        say "memory, round $round"
        up none
        for server in needletail redis; do
            bench resp "127.0.0.1:${port[$server]}" --command set --keys "$records" --size "$SIZE" --distribution sequential \
                --requests "$records" --connections "$CONNECTIONS" --pipeline 16 --quiet >/dev/null
            row "memory of $records records" $server "$(resident $server)" 0 0
        done
        down
    done
fi

python3 - "$rows" "$ROUNDS" <<'PYTHON'
import sys
from statistics import median

works = {}
for line in open(sys.argv[1]):
    work, server, *figures = line.rstrip("\n").split("\t")
    works.setdefault(work, {}).setdefault(server, []).append([float(f) for f in figures])
print(f"\nmedians of {sys.argv[2]} rounds, ratios within a round\n")
print(f"{'':26}{'needletail/s':>13}{'redis/s':>11}{'ratio':>7}{'CPU us':>9}{'redis':>7}{'less by':>9}{'busy %':>8}{'redis':>6}")
ratios = {}
for work, servers in works.items():
    ours, theirs = servers["needletail"], servers["redis"]
    middle = lambda rows, n: median(r[n] for r in rows)
    rate = median(a[0] / b[0] for a, b in zip(ours, theirs))
    if "memory" in work:
        print(f"{work:26}{middle(ours, 0):9.1f} MiB{middle(theirs, 0):7.1f} MiB{rate:7.2f}")
        if "valkey" in servers:
            ratios[work] = middle(ours, 0) / middle(servers["valkey"], 0)
            print(f"{'  beside Valkey':39}{middle(servers['valkey'], 0):7.1f} MiB{ratios[work]:7.2f}")
        elif "small" not in work:
            ratios[work] = rate
        continue
    cpu = median(b[1] / a[1] if a[1] else 0 for a, b in zip(ours, theirs))
    ratios[work] = cpu if work.split()[0] in ("HSET", "HGET", "SADD", "SINTER", "ZADD", "ZRANGE", "XADD") else rate
    print(f"{work:26}{middle(ours, 0):13,.0f}{middle(theirs, 0):11,.0f}{rate:7.2f}{middle(ours, 1):9.2f}"
          f"{middle(theirs, 1):7.2f}{cpu:9.2f}{middle(ours, 2):8.0f}{middle(theirs, 2):6.0f}")
    if valkey := servers.get("valkey"):
        print(f"{'  beside Valkey':39}{middle(valkey, 0):11,.0f}{middle(valkey, 1):23.2f}{middle(valkey, 1) / middle(ours, 1):9.2f}")
        if "XADD" in work:
            ratios[work] = middle(valkey, 1) / middle(ours, 1)
print("\n`less by`: redis' processor time for a command over ours. `busy`: of the server's CPU; below 90 the")
print("generator or the disk was the limit.\n")
bars = {"GET P1": 1.3, "GET P16": 1.05, "SET P1": 1.2, "SET P16": 1.0}
failed = False
for work, ratio in ratios.items():
    most = "memory" in work
    peer, bar = ("Valkey", 0.9) if "small" in work else ("redis-server", bars.get(work, 1.0))
    peer = "Valkey" if "XADD" in work and "valkey" in works[work] else peer
    kept = ratio <= bar if most else ratio >= bar
    failed |= not kept
    print(f"{'PASS' if kept else 'FAIL'}  {work}: {ratio:.2f} of {peer}'s, at {'most' if most else 'least'} {bar}")
sys.exit(3 if failed else 0)
PYTHON
