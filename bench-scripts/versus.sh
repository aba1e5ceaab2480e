#!/bin/bash
# Needletail beside what people would use instead: the same work from the same client, in interleaved rounds.
#
# Each server has one CPU and the client another. Needletail always writes its journal, and syncs it each second
# unless the work says otherwise. Missing peers are installed. About eight minutes.
#
#   bench-scripts/versus.sh
#   WORK="http redis" ROUNDS=5 bench-scripts/versus.sh
#
#   WORK          of these                                                         (all)
#                   push      events to subscribers, beside nginx with Nchan, ntfy and Pushpin; none of them writes to a disk.
#                             Pushpin is several processes, so it is left out where no control group can be made.
#                             One row has messages that are not stored, beside Nchan with its buffer off
#                   busy      one topic with 64 messages in flight, beside Nchan
#                   idle      the memory of a subscriber, beside the same three; it needs a control group
#                   http      GET, also over TLS and HTTP/2, beside nginx, which answers a constant
#                   redis     Redis' commands, beside Valkey with its append-only file and without persistence
#                   records   memory, disk and restart, beside Valkey
#                   synced    writes with --fsync always, beside etcd through its JSON gateway
#   ROUNDS        of each run                                                      (3)
#   SECONDS_EACH  of one run; push and idle take twice that                       (2)
#   RECORDS       of `records`                                                     (100000)
#   SUBSCRIBERS   of `push` and `idle`; `busy` has a fifth                         (5000)
#   OUT           the result, which bench-scripts/graph draws                      (bench-results/versus.json)
#
# servers.sh has the settings that all scripts share.
set -euo pipefail
cd "$(dirname "$0")/.."
. bench-scripts/servers.sh

works="push busy idle http redis records synced"
WORK=${WORK:-$works}
ROUNDS=${ROUNDS:-3}
SECONDS_EACH=${SECONDS_EACH:-2}
RECORDS=${RECORDS:-100000}
SUBSCRIBERS=${SUBSCRIBERS:-5000}
OUT=${OUT:-bench-results/versus.json}
# Fifty words.
size=348
(($# == 0)) || refuse "takes no arguments; its settings are in the environment, see its first lines"
for work in $WORK; do [[ " $works " == *" $work "* ]] || refuse "no work is called $work"; done
[[ $ROUNDS =~ ^[1-9][0-9]?$ && $SECONDS_EACH =~ ^[1-9][0-9]?$ ]] ||
    refuse "ROUNDS and SECONDS_EACH are numbers from 1 to 99"

need_bench
need_needletail
need curl curl
read -r port[needletail] port[nginx] port[nchan] port[ntfy] port[pushpin] port[valkey] port[valkey-aof] port[etcd] \
    second_port < <(free_ports 9)
keep_memory
"$NEEDLETAIL" cert --out "$temp" >/dev/null
our_tls=(--tls-cert "$temp/cert.pem" --tls-key "$temp/key.pem")
nginx_tls="listen 127.0.0.1:$second_port ssl http2 backlog=4096; ssl_protocols TLSv1.3;
    ssl_certificate $temp/cert.pem; ssl_certificate_key $temp/key.pem;"
short=(--duration "$SECONDS_EACH" --warmup 300ms)

# --- taking figures -----------------------------------------------------------------------------

# row WORK SERVER FIGURE VALUE: bench-scripts/graph knows the figures and their units.
row() { printf '%s\t%s\t%s\t%s\n' "$@" >>"$temp/rows"; }
# version PEER COMMAND…
version() { echo "$1 $("${@:2}" 2>&1 | grep -oE '[0-9]+\.[0-9]+\.[0-9]+' | tail -n 1)" >>"$temp/versions"; }
at() { echo "127.0.0.1:${port[$1]}"; }
rounds() { seq 1 "$ROUNDS"; }
client() { taskset -c "$CLIENT_CPUS" "${realtime[@]}" "$@"; }
resident() { awk '/VmRSS/ { print $2 * 1024 }' "/proc/${pid[$1]}/status"; }
spent_ns() { cat "/proc/${pid[$1]}"/task/*/schedstat | awk '{ sum += $1 } END { printf "%.0f", sum }'; }
# per_request SERVER BEFORE REQUESTS: microseconds of its processor since `spent_ns` said BEFORE.
per_request() { awk -v ns=$(($(spent_ns "$1") - $2)) -v requests="$3" 'BEGIN { print ns / requests / 1000 }'; }

# Ends all servers and deletes their data.
clear_away() {
    local name
    for name in "${!port[@]}"; do
        stop "$name"
        rm -rf "$temp/data.$name"
    done
    dir=()
}

# measure WORK SERVER ARGUMENTS…: one run of needletail-bench.
measure() {
    local usage=(--pid "${pid[$2]}")
    [[ $2 != pushpin ]] || usage=(--cgroup "$(group_path pushpin)")
    # When a crowd connects, Pushpin may close some new streams. They reconnect during the warm-up.
    bench "${@:3}" "${usage[@]}" --quiet --json >"$temp/run" || [[ $2 == pushpin && -s $temp/run ]] ||
        fail "$1 of $2 could not be run"
    python3 - "$temp/run" "$1" "$2" >>"$temp/rows" <<'PYTHON'
import json, sys
file, work, server = sys.argv[1:]
result = json.load(open(file))
figures, latencies = result["metrics"], result["latencies_ns"]
def row(figure, value): print(work, server, figure, value, sep="\t")
for text in result["bottlenecks"] + result["refusals"]: print(f"{work}, {server}: {text}", file=sys.stderr)
if any("closed at once" not in text for text in result["refusals"]): sys.exit(f"{work}: {server} refused work")
if any(text.endswith("subscribers connected") for text in result["cautions"]): sys.exit(f"{work}: {server} did not take all subscribers")
if result["command"] == "hold":
    if figures["subscribers_at_end"] < figures["subscribers"]: sys.exit(f"{work}: {server} did not keep all subscribers")
    if "TLS" not in work: row("charged", figures["server.group_a_subscriber"])
    if server != "pushpin": row("resident", figures["server.own_a_subscriber"])
    sys.exit()
if result["command"] == "busy":
    row("rate", figures["delivery_rate"])
    row("quiet", latencies["quiet topic"]["p99"] / 1e3)
    row("faults", sum(figures.get(name, 0) for name in ("missed", "conflated", "duplicates", "out_of_order")))
elif result["command"] == "push":
    if not figures["events_heard_by_all"]: sys.exit(f"{work}: {server} delivered nothing in time")
    if figures["deliveries"] > 2 * figures["events"]:
        row("last", latencies["by the kernel, last"]["p50"] / 1e3)
    else:
        row("p50", latencies["by the kernel"]["p50"] / 1e3)
        row("p99", latencies["by the kernel"]["p99"] / 1e3)
    row("faults", sum(figures[name] for name in ("missed", "duplicates", "out_of_order", "behind_at_end")))
else:
    if figures.get("replies_2xx", 0) < figures["requests"] * 0.999: sys.exit(f"{work}: {server} gave errors")
    row("rate", figures["rate"])
    row("p99", (latencies.get("latency") or latencies["write"])["p99"] / 1e3)
row("cpu", figures["server.cpu_user"] + figures["server.cpu_system"])
PYTHON
}

# --- the work -----------------------------------------------------------------------------------

need_pushers() {
    need_nchan
    need_peer NTFY ntfy
    version nginx nginx -v
    version Nchan dpkg-query -W libnginx-mod-nchan
    version ntfy sh -c '"$0" --help | grep ^ntfy | cut -d, -f1' "$NTFY"
    need_pushpin
    version Pushpin pushpin --version
}
# preset SERVER: the options that say where its subscribers and writers go, in $options.
preset() {
    case $1 in
        needletail) options=() ;;
        pushpin) options=(--peer pushpin --publish-path ":$second_port/publish/") ;;
        *) options=(--peer "$1") ;;
    esac
}

work_push() {
    need_pushers
    start_needletail needletail --shards 1
    # At /pub, Nchan keeps a channel's newest message, as a write keeps a key's state. Here it keeps none, as `publish` does.
    start_nchan nchan '
        location ~ ^/unstored-sub/(.+)$ {
            nchan_subscriber eventsource; nchan_channel_id unstored-$1; nchan_store_messages off;
            nchan_eventsource_ping_interval 0; nchan_subscriber_first_message newest;
        }
        location ~ ^/unstored-pub/(.+)$ {
            nchan_publisher; nchan_channel_id unstored-$1; nchan_store_messages off;
            client_body_buffer_size 64k;
        }'
    start_ntfy ntfy
    sign_in needletail
    local rate=$((SUBSCRIBERS / 5)) servers=(needletail nchan ntfy)
    if group pushpin 0 0; then
        servers+=(pushpin)
    else
        echo "$script: no control group can be made here, going on without Pushpin" >&2
    fi
    # push WORK ARGUMENTS…
    push() {
        for server in "${servers[@]}"; do
            [[ $server != pushpin ]] || start_pushpin pushpin --group pushpin "$second_port"
            preset $server
            [[ $server != needletail ]] || options=("${auth[@]}")
            measure "$1" $server push "$(at $server)" "${options[@]}" --subscribers "$SUBSCRIBERS" \
                --duration $((SECONDS_EACH * 2)) --warmup 1s "${@:2}"
            # Pushpin is busy with closed streams for a while, which would slow down the next server.
            stop pushpin
        done
    }
    # publish WORK ARGUMENTS…: both servers get the same POST, and pass it on without storing it. Only Needletail checks a token.
    publish() {
        local load=(--subscribers "$SUBSCRIBERS" --duration $((SECONDS_EACH * 2)) --warmup 1s "${@:2}")
        measure "$1" needletail push "$(at needletail)" "${auth[@]}" --messages --table unstored "${load[@]}"
        measure "$1" nchan push "$(at nchan)" --peer nchan --subscribe-path '/unstored-sub/{key}' \
            --publish-path '/unstored-pub/{key}' "${load[@]}"
    }
    for _ in $(rounds); do
        push "Push of $rate writes a second to $SUBSCRIBERS keys" --keys "$SUBSCRIBERS" --rate $rate
        publish "Publish of $rate messages a second to $SUBSCRIBERS keys" --keys "$SUBSCRIBERS" --rate $rate
        push "One write to $SUBSCRIBERS subscribers" --keys 1 --rate 2 --arrivals even
    done
    end_group pushpin
}

work_busy() {
    need_nchan
    version Nchan dpkg-query -W libnginx-mod-nchan
    start_needletail needletail --shards 1
    start_nchan nchan
    sign_in needletail
    for _ in $(rounds); do
        for server in needletail nchan; do
            preset $server
            [[ $server != needletail ]] || options=("${auth[@]}" --messages)
            measure "Deliveries of a busy topic to $((SUBSCRIBERS / 5)) subscribers" $server busy "$(at $server)/health" \
                "${options[@]}" --subscribers $((SUBSCRIBERS / 5)) "${short[@]}"
        done
    done
}

# One round: memory hardly differs from run to run.
work_idle() {
    need_pushers
    for server in needletail nchan ntfy pushpin; do
        group $server 0 0 || fail "no control group can be made here"
        case $server in
            needletail) options=(--shards 1) ;;
            pushpin) options=("$second_port") ;;
            *) options=() ;;
        esac
        "start_$server" $server --group $server "${options[@]}"
        preset $server
        measure "An idle subscriber" $server hold "$(at $server)" "${options[@]:0:2}" --subscribers "$SUBSCRIBERS" \
            --keys "$SUBSCRIBERS" --duration $((SECONDS_EACH * 2))
        clear_away
        end_group $server
    done
    # over_tls WORK SERVER PORT ARGUMENTS…
    over_tls() {
        preset "$2"
        measure "$1" "$2" hold "127.0.0.1:$3" "${options[@]:0:2}" --tls --subscribers "$SUBSCRIBERS" --keys "$SUBSCRIBERS" \
            --warmup 3s --duration 100ms "${@:4}"
        clear_away
    }
    local secure="An idle subscriber over TLS" browser="A browser: TLS and HTTP/2"
    start_needletail needletail --shards 1 "${our_tls[@]}"
    over_tls "$secure" needletail "${port[needletail]}"
    start_nchan nchan "$nginx_tls"
    over_tls "$secure" nchan "$second_port"
    start_ntfy ntfy --listen-https "127.0.0.1:$second_port" --cert-file "$temp/cert.pem" --key-file "$temp/key.pem"
    over_tls "$secure" ntfy "$second_port"
    start_needletail needletail --shards 1 "${our_tls[@]}"
    over_tls "$browser" needletail "${port[needletail]}" --h2 1
    start_nchan nchan "$nginx_tls"
    over_tls "$browser" nchan "$second_port" --h2 1
}

work_http() {
    need nginx nginx-light
    need h2load nghttp2-client
    version nginx nginx -v
    start_needletail needletail --shards 1 "${our_tls[@]}"
    sign_in needletail
    bench get "$(at needletail)" "${auth[@]}" --keys 10000 --size $size --fill --requests 1 --connections 1 --quiet >/dev/null
    local record=/bench/key/key00000001 requests=$((SECONDS_EACH * 100000)) before
    start_nginx nginx "$nginx_tls
        location / { default_type application/json; return 200 '$(curl -sSf "http://$(at needletail)$record")'; }"
    local -A secure=([needletail]=$(at needletail) [nginx]=127.0.0.1:$second_port)
    for _ in $(rounds); do
        for server in needletail nginx; do
            measure "HTTP GET" $server get "$(at $server)" --keys 10000 "${short[@]}"
        done
        for server in needletail nginx; do
            measure "HTTP GET over TLS" $server get "${secure[$server]}" --keys 10000 --tls "${short[@]}"
        done
        for server in needletail nginx; do
            before=$(spent_ns $server)
            client h2load -n $requests -c 8 -m 32 "https://${secure[$server]}$record" >"$temp/run"
            grep -q "^status codes: $requests 2xx" "$temp/run" || fail "HTTP/2 of $server: $(tail -n 12 "$temp/run")"
            row "HTTP/2 GET over TLS" $server rate "$(sed -n 's/^finished in .* \([0-9.]*\) req\/s.*/\1/p' "$temp/run")"
            row "HTTP/2 GET over TLS" $server cpu "$(per_request $server "$before" $requests)"
        done
    done
}

need_valkey() {
    need_peer VALKEY valkey-server
    version Valkey sh -c '"$0" --version | cut -d" " -f3' "$VALKEY"
}
# valkey TOOL SERVER ARGUMENTS…: valkey-cli or valkey-benchmark.
valkey() { client "${VALKEY%-server}-$1" -p "${port[$2]}" "${@:3}"; }

work_redis() {
    need_valkey
    start_needletail needletail --shards 1
    start_valkey valkey-aof --appendonly yes --appendfsync everysec
    start_valkey valkey
    local servers=(needletail valkey-aof valkey) requests=$((SECONDS_EACH * 200000)) sha before rate
    for server in "${servers[@]}"; do
        bench resp "$(at $server)" --keys 10000 --size $size --fill --requests 1 --connections 1 --quiet >/dev/null
        sha=$(valkey cli $server script load "return redis.call('INCR', KEYS[1])")
    done
    # others COMMAND…: needletail-bench does not send these. valkey-benchmark ends at the first error.
    others() {
        for server in "${servers[@]}"; do
            before=$(spent_ns $server)
            rate=$(valkey benchmark $server -c 64 -P 16 -n $requests -r 10000 --csv "$@" | awk -F '","' 'END { print $2 }')
            row "Redis $1, pipelines of 16" $server rate "$rate"
            row "Redis $1, pipelines of 16" $server cpu "$(per_request $server "$before" $requests)"
        done
    }
    for _ in $(rounds); do
        for command in get set; do
            for depth in 1 16; do
                name="Redis ${command^^}"
                ((depth == 1)) || name+=", pipelines of $depth"
                for server in "${servers[@]}"; do
                    # Persistence costs a read nothing.
                    [[ $command$server != getvalkey-aof ]] || continue
                    measure "$name" $server resp "$(at $server)" --command $command --keys 10000 --size $size \
                        --pipeline $depth "${short[@]}"
                done
            done
        done
        others HSET hash field:__rand_int__ __rand_int__
        others EVALSHA "$sha" 1 counter:__rand_int__
    done
}

# start_ms SERVER COMMAND…: the time from the start of a server until it counts all records.
start_ms() {
    client python3 - "${port[$1]}" "$RECORDS" taskset -c "$SERVER_CPUS" "${@:2}" <<'PYTHON'
import contextlib, socket, subprocess, sys, time
began = time.monotonic()
with subprocess.Popen(sys.argv[3:], stdout=subprocess.DEVNULL) as server:
    try:
        while time.monotonic() < began + 30:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", sys.argv[1]), 30) as link:
                link.sendall(b"DBSIZE\r\n")
                if link.recv(100) == f":{sys.argv[2]}\r\n".encode():
                    print(1000 * (time.monotonic() - began))
                    sys.exit()
            time.sleep(0.001)
        sys.exit("the records did not come back")
    finally:
        server.terminate()
PYTHON
}

work_records() {
    need_valkey
    local ms
    for _ in $(rounds); do
        start_needletail needletail --shards 1
        start_valkey valkey
        for server in needletail valkey; do
            bench resp "$(at $server)" --command set --keys "$RECORDS" --size $size --words --distribution sequential \
                --requests "$RECORDS" --pipeline 16 --quiet >/dev/null
        done
        # Each server gives back the buffers of a burst after a second or two.
        sleep "$SECONDS_EACH"
        for server in needletail valkey; do
            row "$RECORDS records" $server memory "$(resident $server)"
            # Needletail takes its snapshot when it stops.
            [[ $server == needletail ]] || valkey cli $server save >/dev/null
            stop $server
            row "$RECORDS records" $server disk "$(find "$temp/data.$server" -type f -printf '%s\n' | awk '{ sum += $1 } END { print sum }')"
        done
        ms=$(start_ms needletail "$NEEDLETAIL" "$(at needletail)" --dir "$temp/data.needletail" --shards 1 --log-level error)
        row "$RECORDS records" needletail start "$ms"
        ms=$(start_ms valkey "$VALKEY" --port "${port[valkey]}" --bind 127.0.0.1 --dir "$temp/data.valkey" --save '')
        row "$RECORDS records" valkey start "$ms"
        clear_away
    done
}

work_synced() {
    need etcd etcd-server
    version etcd sh -c 'etcd --version | grep ^etcd'
    start_needletail needletail --shards 1 --fsync always
    sign_in needletail
    start etcd etcd --data-dir "$temp/data.etcd" --listen-client-urls "http://$(at etcd)" \
        --advertise-client-urls "http://$(at etcd)" --listen-peer-urls "http://127.0.0.1:$second_port" --log-level error
    # etcd takes keys and values in base64. A key's name with "=" is valid base64.
    local value
    value=$(head -c $size /dev/zero | tr '\0' x | base64 -w0)
    for _ in $(rounds); do
        for clients in "1 client" "50 clients"; do
            options=("${short[@]}" --connections "${clients% *}" --keys 10000)
            measure "Write synced to disk, $clients" needletail put "$(at needletail)" "${auth[@]}" --size $size "${options[@]}"
            measure "Write synced to disk, $clients" etcd put "$(at etcd)/v3/kv/put" --publish-method POST \
                --payload "{\"key\":\"{key}=\",\"value\":\"$value\"}" "${options[@]}"
        done
    done
}

for work in $WORK; do
    "work_$work"
    clear_away
done

mkdir -p "$(dirname "$OUT")"
python3 - "$temp" "$(machine)" "$("$NEEDLETAIL" --version | awk 'NR == 1 { print $2 }')" >"$OUT" <<'PYTHON'
import json, sys, time
temp, machine, ours = sys.argv[1:]
rows = {}
for line in open(f"{temp}/rows"):
    work, server, figure, value = line.rstrip("\n").split("\t")
    rows.setdefault((work, figure), {}).setdefault(server, []).append(round(float(value), 3))
head = dict(format=2, date=time.strftime("%Y-%m-%d", time.gmtime()), machine=machine,
            versions={"Needletail": ours, **dict(line.split() for line in open(f"{temp}/versions"))})
lines = [json.dumps(dict(work=work, figure=figure, servers=servers)) for (work, figure), servers in rows.items()]
print(json.dumps(head)[:-1] + ', "rows": [\n' + ",\n".join(lines) + "\n]}")
PYTHON
bench-scripts/graph --table "$OUT"
