#!/bin/bash
# Pushes over the link of a VPS, 100 Mbit/s: Needletail with --bandwidth, without it, and nginx with Nchan.
#
# The link is a veth pair between two network namespaces, with a token bucket on the server's side. The namespaces
# have no names, so runs can't collide, and the kernel removes them with their last process. It needs root, and
# takes about seven minutes.
#
#   bench-scripts/link.sh
#   SERVERS=paced FLOOD_SECONDS=5 bench-scripts/link.sh busy busy-tls
#
# The cases:
#   push          each subscriber has its own key, and gets a write every five seconds
#   broadcast     all subscribers have one key, which is written once a second
#   broadcast-raw the same with ?raw=true, so an event's data is only the value, as Nchan's always is
#   busy          a flood of messages on one topic, beside GETs and a quiet topic
#   busy-shards   the same with two shards, without Nchan; the second shard shares the client's CPU
#   busy-tls      the same over TLS, without Nchan, which may answer no handshake during the flood
#
#   SERVERS             of paced (with --bandwidth), unpaced and nchan; only paced is judged      (all)
#   NEEDLETAIL_BINARY   the server                                           (.build/release/needletail)
#   OPTIONS             more options for Needletail
#   FLOOD_SECONDS       of the busy cases                                                         (30)
#   DRAIN_SECONDS       after a run, whatever has not arrived within this time is lost            (10)
#   SECONDS_EACH        of one run of push; broadcast takes twice that                            (4)
#   ROUNDS              of push                                                                   (3)
#   SUBSCRIBERS         of push and broadcast; the busy cases have a fifth                        (5000)
#   KEEP                a folder for the generator's results and the servers' logs
#
# servers.sh has the settings that all scripts share; REALTIME is 1 here.
# Exits with 3 if a figure missed its bar, and with 77 where the link can't be made.
set -euo pipefail
[[ ! ${NEEDLETAIL_BINARY:-} ]] || NEEDLETAIL=$(realpath -m "$NEEDLETAIL_BINARY")
cd "$(dirname "$0")/.."
[[ ${BENCH:-} || -x ${NEEDLETAIL:-}-bench ]] || BENCH=.build/release/needletail-bench
REALTIME=${REALTIME:-1}
. bench-scripts/servers.sh

cases="push broadcast broadcast-raw busy busy-shards busy-tls"
servers="paced unpaced nchan"
chosen=${*:-$cases}
SERVERS=${SERVERS:-$servers}
FLOOD_SECONDS=${FLOOD_SECONDS:-30}
DRAIN_SECONDS=${DRAIN_SECONDS:-10}
SECONDS_EACH=${SECONDS_EACH:-4}
ROUNDS=${ROUNDS:-3}
SUBSCRIBERS=${SUBSCRIBERS:-5000}
read -ra options <<<"${OPTIONS:-}"
megabits=100
bucket=(tbf rate ${megabits}mbit burst 64kb latency 50ms)
server_address=10.0.0.1
client_address=10.0.0.2
for name in $chosen; do [[ " $cases " == *" $name "* ]] || refuse "no case is called $name; there are: $cases"; done
for name in $SERVERS; do [[ " $servers " == *" $name "* ]] || refuse "no server is called $name; there are: $servers"; done
for name in FLOOD_SECONDS DRAIN_SECONDS SECONDS_EACH ROUNDS SUBSCRIBERS; do
    [[ ${!name} =~ ^[1-9][0-9]*$ ]] || refuse "$name is a number above 0"
done

# --- the link -----------------------------------------------------------------------------------

# or_skip NEED COMMAND…
or_skip() {
    local output
    output=$("${@:2}" 2>&1) && return
    echo "0 passed, 0 failed, 1 skipped"
    echo "skipped $script: the link needs $1 ($output)"
    exit 77
}

# Packages are installed while there is a network. Then the script starts again, in the server's namespace.
if [[ ${LINK_SCRIPT_PID:-} != "$$" ]]; then
    or_skip "root, and in a container --privileged" unshare --net true
    need_needletail
    need_bench
    need curl curl
    need tc iproute2
    [[ $SERVERS != *nchan* ]] || need_nchan
    end_all
    LINK_SCRIPT_PID=$$ NEEDLETAIL_BINARY=$NEEDLETAIL REALTIME=$((${#realtime[@]} > 0)) \
        exec unshare --net bench-scripts/link.sh "$@"
fi

# This process holds the clients' namespace for as long as the script lives.
unshare --net tail --pid $$ -f /dev/null &
pid[clients]=$!
disown
while [[ /proc/${pid[clients]}/ns/net -ef /proc/$$/ns/net ]]; do sleep 0.01; done
across=(nsenter --target "${pid[clients]}" --net)
or_skip "the kernel's module veth" ip link add server type veth peer name client netns "${pid[clients]}"
or_skip "the kernel's module sch_tbf" tc qdisc add dev server root "${bucket[@]}"
ip address add $server_address/24 dev server
ip link set lo up
ip link set server up
"${across[@]}" ip address add $client_address/24 dev client
"${across[@]}" ip link set client up

# --- the servers and the generator --------------------------------------------------------------

listen_host=0.0.0.0
port=([paced]=6660 [unpaced]=6661 [nchan]=6662)
nchan_tls_port=6663
results=$temp/results
mkdir "$results"
"$NEEDLETAIL" cert --out "$temp" >/dev/null

# begin CASE SERVER: starts the server. Sets its $target, and $generator_options for the generator's subscribers and writers.
begin() {
    local shards=1 cpus=$SERVER_CPUS more=()
    target=$server_address:${port[$2]}
    if [[ $2 == nchan ]]; then
        start_nchan nchan "listen $nchan_tls_port ssl backlog=4096; ssl_protocols TLSv1.3;
            ssl_certificate $temp/cert.pem; ssl_certificate_key $temp/key.pem;"
        [[ $1 != busy-tls ]] || target=$server_address:$nchan_tls_port
        generator_options=(--publish-method POST --body raw --subscribe-path '/sub/{key}' --publish-path '/pub/{key}')
        return
    fi
    [[ $2 != paced ]] || more+=(--bandwidth ${megabits}Mbit)
    [[ $1 != busy-tls ]] || more+=(--tls-cert "$temp/cert.pem" --tls-key "$temp/key.pem")
    [[ $1 != busy-shards ]] || shards=2 cpus+=,$CLIENT_CPUS
    ADMIN_PASSWORD=$NEEDLETAIL_BENCH_SECRET SERVER_CPUS=$cpus \
        start_needletail "$2" --shards $shards "${more[@]}" "${options[@]}"
    sign_in "$2"
    generator_options=("${auth[@]}")
}

# end CASE SERVER
end() {
    stop "$2"
    # Closed sockets would go on sending their backlog in the next run.
    ss --kill --tcp dst $client_address >/dev/null 2>&1 || true
    cp "$temp/$2.log" "$results/$1.$2.log"
    rm -rf "$temp/data.$2"
    dir=()
    [[ ! ${KEEP:-} ]] || cp -rT "$results" "$KEEP"
}

# generate RUN ARGUMENTS…: starts the generator at the far end of the link. Its result is the file RUN.
# Reading a flood is much work, so that run yields to the server, and to the runs that take times.
generate() {
    local priority=()
    if [[ $2 == busy ]]; then
        priority=(nice -n 10)
        # The kernel pauses all real-time work for 50 ms when that fills a CPU.
        [[ ! ${realtime[*]} ]] || priority=(nice -n -20)
    else
        [[ ! ${realtime[*]} ]] || priority=(chrt -f 6)
    fi
    "${across[@]}" taskset -c "$CLIENT_CPUS" "${priority[@]}" "$BENCH" "${@:2}" \
        --timeout 30s --drain "$DRAIN_SECONDS" --quiet --json >"$results/$1" &
    pid[$1]=$!
}

# collect RUN: the generator exits with 1 after a refusal, such as a flood's 429. Its result counts them.
collect() {
    wait "${pid[$1]}" || [[ -s $results/$1 ]] || fail "$1 could not be run"
    unset "pid[$1]"
}

# count_link FILE: adds a line with the time and the token bucket's counters.
count_link() {
    "${realtime[@]}" bash -c 'echo "[$(tc -s -j qdisc show dev server), $EPOCHREALTIME]"' >>"$results/$1"
}

# --- the cases ----------------------------------------------------------------------------------

# push RUN
push() {
    generate "$1" push "$target" "${generator_options[@]}" --subscribers "$SUBSCRIBERS" --keys "$SUBSCRIBERS" \
        --rate $((SUBSCRIBERS / 5)) --duration "$SECONDS_EACH"
    collect "$1"
}

# broadcast RUN SERVER
broadcast() {
    local path=/bench/subscribe/key00000000
    if [[ $2 == nchan ]]; then
        path=/sub/key00000000
    elif [[ $1 == broadcast-raw.* ]]; then
        path+='?raw=true'
        generator_options+=(--subscribe-path '/bench/subscribe/{key}?raw=true')
    fi
    # One more subscriber shows an event's bytes. The link's counters would include those that were sent twice.
    curl -sN --raw -H 'Accept: text/event-stream' "http://127.0.0.1:${port[$2]}$path" >"$results/$1.stream" &
    pid[curl]=$!
    disown
    count_link "$1.link"
    generate "$1" push "$target" "${generator_options[@]}" --subscribers "$SUBSCRIBERS" --keys 1 --rate 1 --arrivals even \
        --duration $((SECONDS_EACH * 2))
    collect "$1"
    count_link "$1.link"
    stop curl
}

# flood RUN SERVER: `busy` times GETs and a quiet topic too, but on threads that wait for those that read the flood.
# So two more generators take these times, and the flood goes on until they have ended.
flood() {
    local subscribers=$((SUBSCRIBERS / 5)) tls=() reads=() topic=() read_path= run
    [[ $1 != busy-tls.* ]] || tls=(--tls)
    # Without a pipeline, requests would pile up in the generator as soon as a reply takes 40 ms.
    local others=(--rate 100 --arrivals even --connections 4 --pipeline 64)
    others+=("${tls[@]}" --warmup 1s --duration "$FLOOD_SECONDS")
    if [[ $2 == nchan ]]; then
        read_path=/health
        topic=(--subscribe-path '/sub/other-{key}' --publish-path '/pub/other-{key}')
    else
        generator_options+=(--messages)
        reads=("${auth[@]}" --table reads --keys 16 --fill)
        topic=(--table other)
    fi
    generate "$1" busy "$target$read_path" "${generator_options[@]}" "${tls[@]}" --flood --subscribers $subscribers \
        --warmup 0 --duration 1h --pid "${pid[$2]}"
    # The writer connects when all streams are open.
    local deadline=$((SECONDS + 60))
    until (($(ss -Htn state established dst $client_address | wc -l) > subscribers)); do
        ((SECONDS < deadline)) && kill -0 "${pid[$1]}" 2>/dev/null || fail "$1: the subscribers could not connect"
        sleep 0.1
    done
    generate "$1.get" get "$target$read_path" "${reads[@]}" "${others[@]}"
    generate "$1.quiet" push "$target" "${generator_options[@]}" "${topic[@]}" --subscribers 1 "${others[@]}"
    sleep 1
    count_link "$1.link"
    # Unlike a command in the foreground, `wait` lets a signal end the script at once.
    sleep "$FLOOD_SECONDS" &
    pid[sleep]=$!
    collect sleep
    count_link "$1.link"
    # A flooded server may let no new client in. That is a result, which link-report shows as "-".
    for run in "$1.get" "$1.quiet"; do
        wait "${pid[$run]}" || true
        unset "pid[$run]"
    done
    kill -INT "${pid[$1]}"
    collect "$1"
}

echo "$(machine), TCP with $(</proc/sys/net/ipv4/tcp_congestion_control), ${bucket[*]}"
for name in $chosen; do
    rounds=1
    [[ $name != push ]] || rounds=$ROUNDS
    for round in $(seq "$rounds"); do
        for server in $SERVERS; do
            [[ $name.$server != busy-*.nchan ]] || continue
            echo "$script: $name, $server" >&2
            begin "$name" "$server"
            case $name in
                push) push "push.$server.$round" ;;
                broadcast*) broadcast "$name.$server" "$server" ;;
                *) flood "$name.$server" "$server" ;;
            esac
            end "$name" "$server"
        done
    done
done
bench-scripts/link-report "$results" $megabits "$SUBSCRIBERS" $chosen
