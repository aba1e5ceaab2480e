#!/bin/bash
# Measures every figure of docs/reference/performance.md and docs/guides/capacity.md, in about 50 minutes.
#
# It needs root, release builds, the engine, and a machine that does nothing else. Each part replaces its own file in
# Benchmarks/results. A part that fails does not stop the others.
#
#   ./dev build needletail needletail-bench && ./dev engine
#   bench-scripts/all.sh
#   bench-scripts/all.sh redis three        only these parts
#   bench-scripts/graph Benchmarks/results/*.json >docs/versus.svg
#
#   RESULTS   the folder for the results                                           (Benchmarks/results)
#
# servers.sh has the settings that all scripts share. Exits with 1 if a part failed or missed a bar.
set -euo pipefail
cd "$(dirname "$0")/.."
. bench-scripts/servers.sh

parts="verify vps million pusher push busy idle http redis records synced three six waits logs inboxes hooks link failover"
RESULTS=${RESULTS:-Benchmarks/results}
# A part that hangs ends after this long.
seconds_max=900
for name; do [[ " $parts " == *" $name "* ]] || refuse "no part is called $name; there are: $parts"; done
need_needletail
need_bench
NEEDLETAIL=$(realpath "$NEEDLETAIL")
export NEEDLETAIL BENCH NEEDLETAIL_BINARY=$NEEDLETAIL PATH=$PWD/.build/engine:$PATH PYTHONUNBUFFERED=1
# Each part makes its own users.
unset NEEDLETAIL_SIGNUP NEEDLETAIL_BENCH_SECRET
keep_memory
export KEEP_MEMORY=0

run() { timeout -k 20 $seconds_max "$@"; }
part() {
    case $1 in
        verify) run "$BENCH" verify --needletail "$NEEDLETAIL" --quiet ;;
        vps) run bench-scripts/vps.sh --quiet ;;
        million) run bench-scripts/million.py ;;
        pusher) run bench-scripts/pusher.py ;;
        three) run bench-scripts/cluster.py heard eventual home strong appends join ;;
        six) run ./dev pytest -q -s Tests/System/spread/test_audits.py -m all -k every_key ;;
        waits) ROUNDS=1 run bench-scripts/waits.py idle lposall keys mset flushall sunionstore ;;
        logs) PARTS="everysec crowd" SECONDS_EACH=1 run bench-scripts/logs.sh ;;
        inboxes) run bench-scripts/inboxes.py ;;
        hooks) run bench-scripts/hooks.py ;;
        link) run bench-scripts/link.sh ;;
        failover) run bench-scripts/cluster.py failover ;;
        *) WORK=$1 OUT=$RESULTS/$1.json run bench-scripts/versus.sh ;;
    esac
}

mkdir -p "$RESULTS"
failed=
chosen=${*:-$parts}
for name in $chosen; do
    began=$SECONDS status=0
    echo "== $name"
    rm -f "$RESULTS/$name".{json,txt}
    echo "bench-scripts/all.sh $name, $(date -u +%F), $(machine)" >"$RESULTS/$name.txt"
    part "$name" </dev/null | tee -a "$RESULTS/$name.txt" || status=$?
    # The output of versus.sh only repeats its result.
    [[ ! -s $RESULTS/$name.json ]] || rm "$RESULTS/$name.txt"
    ((status == 0)) || failed+=" $name"
    echo "== $name: exit status $status after $((SECONDS - began)) s"
    # The next part must not wait for this one's writes.
    sync -f "$temp"
done
[[ ! $failed ]] || fail "failed or missed a bar:$failed"
