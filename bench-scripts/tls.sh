#!/usr/bin/env bash
# Reads of one record over TLS and over HTTP/2, beside nginx with a constant reply of the same bytes, the same
# certificate and ciphers; then idle listeners over TLS and what they take, beside nchan. The node and nginx have
# one CPU, and the generator (h2load) another.
#
#   bench-scripts/tls.sh [SECONDS]     of one run                                   (4)
#
#   ROUNDS       runs of each rate; their median stands                             (3)
#   LISTENERS    idle listeners                                                     (5000)
#   SERVER_CPUS, CLIENT_CPUS, NEEDLETAIL, BENCH                                     as in get.sh
set -euo pipefail
cd "$(dirname "$0")/.."
. bench-scripts/servers.sh

seconds=${1:-4}
ROUNDS=${ROUNDS:-3}
LISTENERS=${LISTENERS:-5000}
need_needletail
need_bench
need curl curl
need h2load nghttp2-client
need_nchan

"$NEEDLETAIL" cert --out "$temp" >/dev/null
read -r port[needletail] port[nginx] secure < <(free_ports 3)
ours=127.0.0.1:${port[needletail]}
start_needletail needletail --shards 1 --tls-cert "$temp/cert.pem" --tls-key "$temp/key.pem"
sign_in needletail
curl -sSf -X PUT "${auth[@]}" --json '{"value":"a value of some length"}' "http://$ours/t/key/a" >/dev/null
reply=$(curl -sSf "http://$ours/t/key/a")

start_nginx nginx "listen 127.0.0.1:$secure ssl http2 backlog=4096;
        ssl_certificate $temp/cert.pem; ssl_certificate_key $temp/key.pem; ssl_protocols TLSv1.3;
        location / { default_type application/json; return 200 '$reply'; }
        location /subscribe { nchan_subscriber eventsource; nchan_channel_id idle; }"

# Requests a second.
rate() {
    local round
    : >"$temp/rates"
    for ((round = 1; round <= ROUNDS; round++)); do
        taskset -c "$CLIENT_CPUS" h2load -D "$seconds" --warm-up-time 1 -t 1 "$@" >"$temp/run" 2>&1
        grep -qE '^status codes: [1-9][0-9]* 2xx, 0 3xx, 0 4xx, 0 5xx' "$temp/run" ||
            fail "${*: -1} gave errors or no replies: $(tail -n 12 "$temp/run")"
        sed -n 's/^finished in .* \([0-9.]*\) req\/s.*/\1/p' "$temp/run" >>"$temp/rates"
    done
    sort -n "$temp/rates" | sed -n "$(((ROUNDS + 1) / 2))p"
}
# compare WHAT OUR-URL THEIR-URL OPTIONS…
compare() {
    local our_rate their_rate
    our_rate=$(rate "${@:4}" "$2/t/key/a")
    their_rate=$(rate "${@:4}" "$3/t/key/a")
    printf '%-34s %12s %12s\n' "$1" "$our_rate" "$their_rate"
}
printf '%-34s %12s %12s\n' "requests a second" needletail nginx
compare "plain, 64 connections" "http://$ours" "http://127.0.0.1:${port[nginx]}" --h1 -c 64
compare "TLS, 64 connections" "https://$ours" "https://127.0.0.1:$secure" --h1 -c 64
compare "HTTP/2, 8 connections, 32 streams" "https://$ours" "https://127.0.0.1:$secure" -c 8 -m 32

for target in "$ours" "127.0.0.1:$secure"; do
    bench get "$target/t/key/a" --tls --duration "$seconds" --quiet
done

echo
python3 bench-scripts/tls-idle.py "${pid[needletail]}" "${port[needletail]}" "$LISTENERS"
python3 bench-scripts/tls-idle.py "${pid[nginx]}" "$secure" "$LISTENERS" nchan
