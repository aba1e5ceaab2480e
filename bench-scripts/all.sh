#!/bin/bash
# Measures every figure of docs/reference/performance.md and docs/guides/capacity.md, in about 90 minutes.
#
# It needs root, release builds, the engine, and a machine that does nothing else. Each part replaces its own file in
# Benchmarks/results. A part that fails does not stop the others.
#
# Each time is a median of at least three runs. After a run with over 2 % of steal time, a part keeps its older file.
#
#   ./dev build needletail needletail-bench && ./dev engine
#   bench-scripts/all.sh
#   bench-scripts/all.sh redis three        only these parts
#   bench-scripts/graph Benchmarks/results/*.json >docs/versus.svg
#
#   RESULTS   the folder for the results                                           (Benchmarks/results)
#
# servers.sh has the settings that all scripts share. Exits with 1 if a part failed, missed a bar, or was refused.
set -euo pipefail
cd "$(dirname "$0")/.."
. bench-scripts/servers.sh

parts="verify vps million pusher push busy idle http redis records synced three six waits logs inboxes hooks link failover"
RESULTS=${RESULTS:-Benchmarks/results}
# A run that hangs ends after this long.
seconds_max=900
# medians.py exits with this after too much steal time.
host_was_busy=75
for name; do [[ " $parts " == *" $name "* ]] || refuse "no part is called $name; there are: $parts"; done
need_needletail
need_bench
NEEDLETAIL=$(realpath "$NEEDLETAIL")
export NEEDLETAIL BENCH NEEDLETAIL_BINARY=$NEEDLETAIL PATH=$PWD/.build/engine:$PATH PYTHONUNBUFFERED=1
# Each part makes its own users.
unset NEEDLETAIL_SIGNUP NEEDLETAIL_BENCH_SECRET
keep_memory
export KEEP_MEMORY=0

run() { bench-scripts/medians.py "$1" timeout -k 20 $seconds_max "${@:2}"; }
thrice() { run 3 "$@"; }
# For a script that takes medians itself, or measures only memory.
once() { run 1 "$@"; }
part() {
    case $1 in
        verify) thrice "$BENCH" verify --needletail "$NEEDLETAIL" --quiet ;;
        vps) thrice bench-scripts/vps.sh --quiet ;;
        million) thrice bench-scripts/million.py ;;
        pusher) thrice bench-scripts/pusher.py ;;
        three) thrice bench-scripts/cluster.py heard eventual home strong appends join ;;
        six) thrice ./dev pytest -q -s Tests/System/spread/test_audits.py -m all -k every_key ;;
        waits) once bench-scripts/waits.py idle lposall keys mset flushall sunionstore ;;
        logs) PARTS="everysec crowd" SECONDS_EACH=1 once bench-scripts/logs.sh ;;
        inboxes) once bench-scripts/inboxes.py ;;
        hooks) thrice bench-scripts/hooks.py ;;
        link) thrice bench-scripts/link.sh push broadcast broadcast-raw busy ;;
        failover) once bench-scripts/cluster.py failover ;;
        *) WORK=$1 OUT=$temp/$1.json once bench-scripts/versus.sh ;;
    esac
}

mkdir -p "$RESULTS"
failed=
chosen=${*:-$parts}
for name in $chosen; do
    began=$SECONDS status=0
    echo "== $name"
    echo "bench-scripts/all.sh $name, $("$NEEDLETAIL" --version | head -n 1), $(date -u +%F), $(machine)" >"$temp/$name.txt"
    part "$name" </dev/null | tee -a "$temp/$name.txt" || status=$?
    if ((status == host_was_busy)); then
        echo "== $name: the host was too busy, so the older result stays"
    else
        rm -f "$RESULTS/$name".{json,txt}
        # The output of versus.sh only repeats its result.
        if [[ -s $temp/$name.json ]]; then mv "$temp/$name.json" "$RESULTS"; else mv "$temp/$name.txt" "$RESULTS"; fi
    fi
    ((status == 0)) || failed+=" $name"
    echo "== $name: exit status $status after $((SECONDS - began)) s"
    # The next part must not wait for this one's writes.
    sync -f "$temp"
done
[[ ! $failed ]] || fail "failed, missed a bar, or refused:$failed"
