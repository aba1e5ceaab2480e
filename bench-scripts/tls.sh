#!/usr/bin/env bash
# bench-scripts/tls.sh [SECONDS]: reads of one record over TLS and over HTTP/2, beside nginx with a constant reply of the same
# bytes, the same certificate and ciphers; then 5,000 idle listeners over TLS and what they take, beside nchan. The node and nginx have
# processor 0, the generator (h2load, from Debian's nghttp2-client) processor 1. Each figure is the median of three.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
seconds=${1:-4}
work=$(mktemp -d)
node=
trap 'kill $node $(cat "$work/nginx.pid" 2>/dev/null) 2>/dev/null || true; rm -rf "$work"' EXIT
binary=${NEEDLETAIL_BINARY:-.build/release/needletail}
"$binary" cert --out "$work" >/dev/null

taskset -c 0 "$binary" 127.0.0.1:6671 --dir "$work/data" --shards 1 \
    --tls-cert "$work/cert.pem" --tls-key "$work/key.pem" 2>"$work/log" &
node=$!
for _ in $(seq 100); do curl -sf http://127.0.0.1:6671/ready >/dev/null && break; sleep 0.1; done
token=$(curl -s --json '{"secret":"a long secret"}' http://127.0.0.1:6671/auth/bench | sed 's/.*"token":"\([^"]*\).*/\1/')
curl -sf -X PUT -H "Authorization: Bearer $token" --json '{"value":"a value of some length"}' \
    http://127.0.0.1:6671/t/key/a >/dev/null
reply=$(curl -s http://127.0.0.1:6671/t/key/a)

cat >"$work/nginx.conf" <<END
load_module /usr/lib/nginx/modules/ngx_nchan_module.so;
worker_rlimit_nofile 16384; worker_processes 1; worker_cpu_affinity 01; pid $work/nginx.pid; error_log $work/nginx.log; daemon on;
events { worker_connections 8192; }
http {
    access_log off; keepalive_requests 1000000000;
    client_body_temp_path $work/b; proxy_temp_path $work/p; fastcgi_temp_path $work/f; uwsgi_temp_path $work/u; scgi_temp_path $work/s;
    ssl_certificate $work/cert.pem; ssl_certificate_key $work/key.pem; ssl_protocols TLSv1.3;
    server {
        listen 6672; listen 6673 ssl http2;
        location / { default_type application/json; return 200 '$reply'; }
        location /subscribe { nchan_subscriber eventsource; nchan_channel_id idle; }
    }
}
END
nginx -c "$work/nginx.conf"

# Requests a second.
rate() {
    for _ in 1 2 3; do
        taskset -c 1 h2load -D "$seconds" --warm-up-time 1 -t 1 "$@" 2>/dev/null |
            sed -n 's/^finished in .* \([0-9.]*\) req\/s.*/\1/p'
    done | sort -n | sed -n 2p
}
printf '%-34s %12s %12s\n' "requests a second" needletail nginx
compare() {
    local what=$1 ours=$2 theirs=$3
    shift 3
    printf '%-34s %12s %12s\n' "$what" "$(rate "$@" "$ours/t/key/a")" "$(rate "$@" "$theirs/t/key/a")"
}
compare "plain, 64 connections" http://127.0.0.1:6671 http://127.0.0.1:6672 --h1 -c 64
compare "TLS, 64 connections" https://127.0.0.1:6671 https://127.0.0.1:6673 --h1 -c 64
compare "HTTP/2, 8 connections, 32 streams" https://127.0.0.1:6671 https://127.0.0.1:6673 -c 8 -m 32

for port in 6671 6673; do
    taskset -c 1 .build/release/needletail-bench get "127.0.0.1:$port/t/key/a" --tls --duration "$seconds" --quiet
done

echo
python3 bench-scripts/tls-idle.py "$node" 6671 5000
python3 bench-scripts/tls-idle.py "$(pgrep -P "$(cat "$work/nginx.pid")")" 6673 5000 nchan
