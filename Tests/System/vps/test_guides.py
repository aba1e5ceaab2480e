"""Plays the guides on an emulated 1 GB VPS, under the real systemd and in the real Docker engine. `./dev vps` installs what it needs.

Each test starts from a snapshot of the guest, so each can run alone. The three programs come from the folder of NEEDLETAIL_BINARY.
"""

import json
import os
import pathlib
import platform
import re
import shlex
import textwrap
from contextlib import suppress

import pytest

from harness import TOP
from harness.machine import need
from harness.node import binary
from vps.guest import HERE, KEPT, booted, run, section

pytestmark = [
    pytest.mark.soak,
    pytest.mark.root,
    pytest.mark.needs("qemu-system-x86_64", "qemu-img", "mmdebstrap", "ssh"),
]

PRODUCTION = "docs/guides/production.md"
INSTALL = "docs/guides/install.md"
SITE = "https://live.example.com"
BACKUPS = "/var/backups/needletail"
GREETING = "/default/key/greeting"


def printed(page, pattern):
    return re.search(pattern, pathlib.Path(TOP, page).read_text(), re.M)[1]


def add_settings(guest, lines):
    guest.do(f"echo {shlex.quote(lines)} | sudo tee -a /etc/needletail.env")


def drop_last_setting(guest):
    guest.do("sudo sed -i '$d' /etc/needletail.env")


def unit(guest, name):
    return guest.do(f"systemctl show --value -p {name} needletail")


def journal(guest):
    return guest.do(printed(PRODUCTION, r"`([^`]*journalctl[^`]*)`") + " -o cat")


def warnings(log):
    return re.findall(r"^\S+Z (?:warn|error) .*", log, re.M)


def is_refused(guest, port):
    """7 is curl's exit code for that. A port that systemd holds for no node would make it wait instead."""
    assert guest.do(f"curl -s -m 20 -o /dev/null 127.0.0.1:{port}/health || echo $?") == "7"


def store_greeting(guest):
    guest.do(f"""curl -sSf -X PUT --json '{{"value":"hello"}}' -H "Authorization: Bearer $(sudo needletail token --admin)" \
        127.0.0.1:6660{GREETING}""")


def is_served(guest, port=6660):
    assert "hello" in guest.do(f"curl -sSf -m 120 127.0.0.1:{port}{GREETING}")


def is_served_during(guest, command):
    before = unit(guest, "MainPID")
    outcomes = json.loads(guest.do(f"python3 knock.py 6660 {GREETING} {command}").splitlines()[-1])
    print(f"   a connection every 10 ms: {outcomes}", flush=True)
    assert list(outcomes) == ["200"]
    assert unit(guest, "MainPID") not in (before, "0")


def append(guest, text):
    guest.do(f"""curl -sSf --json '{{"value":"{text}"}}' -H "Authorization: Bearer $BACKEND" {SITE}/inbox/append/7""")


def listen(guest):
    """curl never connects again, so all that it prints came over one connection."""
    guest.do(f"""token=$(sudo needletail token --sub 7 --read inbox/7); rm -f heard
        curl -sN -H "Authorization: Bearer $token" '{SITE}/inbox/subscribe/7?from=start' >heard 2>&1 &""")
    expect_received(guest, "Hello")


def expect_received(guest, text):
    return guest.eventually("cat heard", f"…{text}…")


def codes(guest, *paths):
    return [guest.do(f"curl -s -o /dev/null -w '%{{http_code}}' {SITE}{path}") for path in paths]


def backups(guest):
    return guest.do(f"sudo ls {BACKUPS}").split()


@pytest.fixture(scope="module")
def machine(request, tmp_path_factory):
    """Its parameter has more options for qemu. pytest ends one machine before it boots the other."""
    need(platform.machine() == "x86_64", "x86-64")
    with booted(str(tmp_path_factory.mktemp("vps")), *getattr(request, "param", ())) as started:
        yield started


#: In real time, three emulated nodes miss their deadlines. This guest's clock counts 2 ns for each instruction instead.
with_a_slow_clock = pytest.mark.parametrize("machine", [("-icount", "shift=1")], ids=["slow_clock"], indirect=True)


@pytest.fixture
def guest(machine, request):
    """After a failure, it prints the ends of the console and of the journal."""
    failures_before = request.session.testsfailed
    yield machine
    if request.session.testsfailed > failures_before:
        console = pathlib.Path(machine.home, "console.log").read_text(errors="replace")
        print(*console.splitlines()[-15:], sep="\n")
        with suppress(AssertionError):
            print(machine.do("sudo journalctl -u 'needletail*' -u docker -n 40 -o cat"))


# --- The states that tests start from ---------------------------------------------------------


def empty(guest):
    run(
        TOP + "/deploy/package",
        guest.home,
        os.path.dirname(binary()),
        env={**os.environ, "ONLY_DEB": "1", "DPKG_DEB_COMPRESSOR_TYPE": "none"},
    )
    (package,) = pathlib.Path(guest.home).glob("*.deb")
    guest.eventually("systemctl is-system-running --wait")
    guest.put(package, package.name)
    guest.put(HERE / "knock.py", "knock.py")


def installed(guest):
    guest.become(empty)
    guest.play(PRODUCTION, "Install")
    # Otherwise the node reports the emulator's slowness as a problem, and needs ten seconds for a password.
    add_settings(guest, "NEEDLETAIL_TEST_TURN=60s\nNEEDLETAIL_TEST_CHEAP_HASH=1")


def serving(guest):
    """Without TLS, because the guest is too slow for a hundred handshakes a second."""
    guest.become(installed)
    guest.do("sudo systemctl enable --now needletail")
    store_greeting(guest)


def before_https(guest):
    guest.become(installed)
    guest.do("sudo systemd-run -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config /etc/pebble.json")
    # curl needs seconds here to read the usual list of authorities.
    guest.do("sudo cp /usr/local/share/ca-certificates/pebble.crt /etc/ssl/certs/ca-certificates.crt")
    guest.eventually("curl -sSf https://localhost:15000/roots/0 | sudo tee -a /etc/ssl/certs/ca-certificates.crt")
    guest.play(PRODUCTION, "Settings")


def in_production(guest):
    guest.become(before_https)
    guest.play(PRODUCTION, "With certbot")
    guest.play(PRODUCTION, "Start")


def in_a_cluster(guest):
    """Two more machines are network namespaces, each with a copy of the unit. All three read the same settings."""
    guest.become(installed)
    settings = dict(section("docs/guides/cluster.md", "Start"))[""]
    add_settings(guest, re.sub(r"(\w+)=…", r"\1=\1-of-this-test-and-of-no-other", settings))
    guest.do(
        "sudo bash -ec "
        + shlex.quote("""
        ip link add lan up type bridge
        ip address add 10.0.0.1/24 dev lan
        for n in 2 3; do
            ip netns add machine$n
            ip link add to$n up master lan type veth peer name eth0 netns machine$n
            ip -n machine$n address add 10.0.0.$n/24 dev eth0
            ip -n machine$n link set eth0 up
            ip -n machine$n link set lo up
            sed -E -e "/^(StateDirectory|Environment=NEEDLETAIL_DIR)=/ s/$/$n/" \
                -e "/^ExecStart=/ a NetworkNamespacePath=/run/netns/machine$n" \
                /usr/lib/systemd/system/needletail.service >/etc/systemd/system/needletail$n.service
        done""")
    )
    # Each start returns although the later nodes are still missing.
    for name in "needletail", "needletail2", "needletail3":
        guest.do(f"sudo systemctl start {name}")
    cluster_is_whole(guest)


def cluster_is_whole(guest):
    """The status may also name a slow turn of the cluster's thread."""
    guest.eventually("sudo needletail status || true", "…3 of 3 nodes alive…copies   complete…")


def with_docker(guest):
    """The Dockerfile is the real one. The stand-in for Swift's image already has what its scripts would build, so they do nothing."""
    guest.become(empty)
    run(TOP + "/deploy/build-image-root", guest.home + "/image", os.path.dirname(binary()))
    run("tar", "-C", guest.home, "-cf", guest.home + "/image.tar", "image")
    # Docker would need minutes here to import the stand-ins. So it gets empty layers, and tar fills their folders.
    with open(guest.home + "/image.tar", "rb") as image:
        guest.do(
            f"""sudo systemctl start docker
            fill() {{ sudo tar -xf $2 -C "$(docker inspect -f '{{{{.GraphDriver.Data.UpperDir}}}}' $1)"; }}
            tar -C / -c srv | docker import - debian:bookworm-slim
            swift={printed("Dockerfile", "^FROM (.*) AS build")}
            docker create --name swift --workdir /image debian:bookworm-slim true
            docker commit swift $swift
            fill debian:bookworm-slim /opt/slim.tar
            fill $swift -""",
            stdin=image,
        )
    guest.do("""rm *.deb
        mkdir deploy
        echo 'mkdir -p .build/packages; touch .build/packages/needletail.deb' >dev
        echo true >deploy/build-image-root
        chmod +x dev deploy/build-image-root""")
    for name in "Dockerfile", ".dockerignore", "compose.yaml", "deploy/seccomp.json":
        guest.put(f"{TOP}/{name}", name)
    guest.do("echo '.*' >>.dockerignore")


def in_a_container(guest):
    guest.become(with_docker)
    guest.play(INSTALL, "In a container", waits=True)


# --- The production guide ---------------------------------------------------------------------


def test_guide_leads_to_https_without_a_warning(guest):
    guest.become(in_production)
    assert codes(guest, "/inbox/key/7", "/dashboard") == ["401", "200"]
    rules = guest.do("cat " + printed(PRODUCTION, r"rule_files: \[(.*)\]"))
    guest.play(PRODUCTION, "Back up")
    metrics = guest.do(f"curl -sSf -H 'Accept: text/plain' {SITE}/metrics")
    for name in "needletail_last_backup_time_seconds", "needletail_certificate_expiry_time_seconds":
        assert name in rules
        assert re.search(rf"^{name} [1-9]", metrics, re.M)
    assert "Finished" in guest.do(printed("docs/guides/alerts.md", r"`([^`]*journalctl[^`]*)`"))
    log = journal(guest)
    assert "Z info listening" in log
    assert warnings(log) == []


def test_guide_leads_to_a_benchmark_report(guest):
    guest.become(in_production)
    assert guest.do("sudo needletail-cli ping") == "PONG"
    keys = f"""curl -sSf {SITE}/stats | grep -oE '"total_keys": ?[0-9]+'"""
    before = guest.do(keys)
    _, command = section("docs/guides/vps.md", "Measure this machine")[0]
    # Under emulation, the promises of latency fail (1), or the generator is too slow for a verdict (2).
    said = guest.do(f"{command} 2>progress || [ $? -le 2 ]; [ -O report.html ] || {{ cat progress; false; }}")
    (KEPT / "report.html").write_text(guest.do("cat report.html"))
    print(textwrap.indent(f"{said}\nthe report is in {KEPT}/report.html", "   "), flush=True)
    verdict, *lines = filter(None, said.splitlines())
    assert verdict.startswith(("PASS", "FAIL", "NO VERDICT"))
    assert "refused" not in verdict
    assert [line.split()[0] for line in lines[:6]] == ["machine", "node", "delays", "push", "GET", "memory"]
    assert len(re.findall(r"^(?:push|GET) p99 +[\d,.]+ m?s", said, re.M)) == 2
    assert guest.do(keys) == before


def test_guide_renews_the_certificate_and_the_subscriber_stays(guest):
    guest.become(in_production)
    listen(guest)
    served = "openssl s_client -connect live.example.com:443 -verify_return_error </dev/null 2>/dev/null | openssl x509 -noout -serial"
    before = guest.do(served)
    guest.do("sudo certbot renew --force-renewal --no-random-sleep-on-renew")
    after = guest.do("sudo openssl x509 -noout -serial -in /etc/letsencrypt/live/live.example.com/cert.pem")
    assert after != before
    guest.eventually(served, after)
    guest.do("sudo systemctl reload needletail")
    append(guest, "After the renewal")
    expect_received(guest, "After the renewal")


def test_guide_with_caddy_passes_events_on_and_hides_the_metrics(guest):
    guest.become(before_https)
    guest.do("sudo systemctl start caddy")
    guest.play(PRODUCTION, "With Caddy")
    # Caddy gets its certificate in the background.
    guest.eventually(f"curl -sS {SITE}")
    guest.play(PRODUCTION, "Start")
    listen(guest)
    append(guest, "At once")
    expect_received(guest, "At once")
    assert codes(guest, "/inbox/key/7", "/ready", "/metrics") == ["401", "200", "404"]
    guest.do("curl -sSf 127.0.0.1:6660/metrics")
    guest.play(PRODUCTION, "Back up")


def test_backups_are_made_at_night_in_a_sandbox_and_only_the_oldest_go(guest):
    guest.become(in_production)
    guest.do("systemd-analyze security --threshold=20 needletail needletail-backup")
    old = [f"2020-01-0{day}T030000Z.backup" for day in range(1, 8)]
    from_a_wrong_clock = [f"2999-01-0{day}T030000Z.backup" for day in range(1, 8)]
    others = [*from_a_wrong_clock, "mine.backup"]
    # The timer's random delay would begin anew when the clock jumps.
    guest.do(
        "sudo sed -i /^RandomizedDelaySec/d /usr/lib/systemd/system/needletail-backup.timer; sudo systemctl daemon-reload"
    )
    guest.do(f"sudo env -C {BACKUPS} touch {' '.join(old + others)}; sudo date -s 'tomorrow 04:00'")
    guest.eventually("sudo journalctl -u needletail-backup", "…Finished…")
    kept = backups(guest)
    assert (kept[:6], kept[7:]) == (old[1:], others)

    guest.do("sudo systemctl stop needletail")
    guest.fails("sudo systemctl start needletail-backup")
    assert backups(guest) == kept


def test_restore_works_twice(guest):
    guest.become(in_production)
    append(guest, "In the evening")
    guest.play(PRODUCTION, "Back up")
    for _ in range(2):
        append(guest, "In the morning")
        guest.play(PRODUCTION, "Restore")
        listen(guest)
        append(guest, "After the restore")
        assert re.findall(r"In the \w+", expect_received(guest, "After the restore")) == ["In the evening"]


def test_purge_leaves_only_backups_and_old_data_and_gives_them_to_root(guest):
    guest.become(in_production)
    guest.play(PRODUCTION, "Back up")
    guest.play(PRODUCTION, "Restore")
    kept = backups(guest)
    guest.do("sudo apt purge -y needletail")
    is_refused(guest, 443)
    assert backups(guest) == kept
    assert guest.do("sudo find /etc /var/lib/systemd -name '*needletail*'") == ""
    assert guest.do(f"sudo find /var/lib/needletail.* {BACKUPS} ! -user root -o ! -group root") == ""


# --- systemd ----------------------------------------------------------------------------------


def test_idle_node_with_io_uring_causes_no_iowait(guest):
    guest.become(serving)
    # The second round sleeps as on a kernel without the flag, whatever Debian has backported.
    for setting in "NEEDLETAIL_IO=uring", "NEEDLETAIL_IO_MASK=no-iowait":
        add_settings(guest, setting)
        guest.do("sudo systemctl restart needletail")
        is_served(guest)
        _, names, _, values = guest.do("sync; vmstat 10 2").splitlines()
        percent = dict(zip(names.split(), map(int, values.split())))
        print(f"   vmstat over 10 s with {setting}: {percent['wa']} % iowait, {percent['id']} % idle", flush=True)
        # A busy processor would hide iowait.
        assert percent["id"] > 50
        assert percent["wa"] < 2


def test_restart_refuses_no_connection_and_stop_refuses_all(guest):
    guest.become(serving)
    for _ in range(2):
        is_served_during(guest, "sudo systemctl restart needletail")
    assert warnings(journal(guest)) == []
    guest.do("sudo systemctl stop needletail")
    is_refused(guest, 6660)


def test_restart_loses_no_https_request(guest):
    guest.become(in_production)
    answers = guest.do(f"""(while [ ! -e enough ]; do curl -s -o /dev/null -w '%{{http_code}}\\n' {SITE}/health || true; done) &
        for _ in 1 2; do sudo systemctl restart needletail; done
        touch enough; wait""").split()
    assert set(answers) == {"200"}


def test_restart_moves_to_a_changed_port(guest):
    guest.become(serving)
    add_settings(guest, "NEEDLETAIL_LISTEN=127.0.0.1:7000")
    guest.do("sudo systemctl restart needletail")
    is_served(guest, 7000)
    is_refused(guest, 6660)
    # The socket that systemd keeps is in the way of this one.
    add_settings(guest, "NEEDLETAIL_LISTEN=0.0.0.0:7000")
    guest.do("sudo systemctl restart needletail; curl -sSf 10.0.2.15:7000/health")


def test_killed_node_comes_back_and_its_clients_wait(guest):
    guest.become(serving)
    pid = unit(guest, "MainPID")
    guest.do(f"sudo needletail-cli SAVE; sudo kill -9 {pid}; while [ -e /proc/{pid} ]; do :; done")
    is_served(guest)
    assert unit(guest, "NRestarts") == "1"


def test_bad_setting_fails_the_restart(guest):
    guest.become(serving)
    add_settings(guest, "NEEDLETAIL_FSYNC=allways")
    guest.fails("sudo systemctl restart needletail")
    assert unit(guest, "ActiveState") == "failed"
    assert "allways" in journal(guest)
    is_refused(guest, 6660)
    drop_last_setting(guest)
    guest.do("sudo systemctl restart needletail")
    is_served(guest)


def test_taken_port_fails_the_start_and_the_node_comes_up_when_it_is_free(guest):
    guest.become(serving)
    guest.do("""sudo systemctl stop needletail
        sudo systemd-run --unit squatter --socket-property ListenStream=127.0.0.1:6660 true""")
    guest.fails("sudo systemctl start needletail")
    # Starts are too slow here to reach systemd's usual limit of five in ten seconds.
    assert unit(guest, "StartLimitIntervalUSec") == "0"
    guest.do("sudo systemctl stop squatter.socket")
    guest.eventually("systemctl is-active needletail")
    is_served(guest)


def test_full_disk_lets_the_node_restart_and_boot(guest):
    guest.become(serving)
    # This also takes half of root's reserve, so files that a restart deletes make no space for the node.
    guest.do("sudo needletail-cli SAVE; sync; sudo fallocate -l $(($(stat -f -c '(%a + %f) / 2 * %S' /))) /filler")

    def only_reads():
        is_served(guest)
        assert "MISCONF" in guest.do("needletail-cli SET late refused || true")
        assert "disk" in guest.fails("sudo needletail status")

    guest.do("sudo systemctl restart needletail")
    only_reads()
    guest.do("sudo systemctl stop needletail")
    assert (unit(guest, "Result"), "drain cut short" in journal(guest)) == ("success", False)
    guest.reboot()
    guest.eventually("systemctl is-active needletail")
    only_reads()

    guest.do("sudo rm /filler")
    guest.eventually("needletail-cli SET late stored", "OK")
    assert unit(guest, "NRestarts") == "0"
    assert guest.do("sudo systemctl restart needletail; needletail-cli GET late") == "stored"


def test_upgrade_refuses_no_connection(guest):
    guest.become(serving)
    ((_, commands),) = section(PRODUCTION, "Upgrade")
    is_served_during(guest, "bash -ec " + shlex.quote(commands))


def test_upgrade_says_that_the_node_did_not_start_and_leaves_dpkg_in_order(guest):
    guest.become(serving)
    add_settings(guest, "NEEDLETAIL_FSYNC=allways")
    said = guest.do(printed(PRODUCTION, r"^(.*--reinstall.*deb)$"))
    assert "THE NODE DID NOT START" in said
    assert "allways" in said
    assert guest.do("sudo dpkg --audit") == ""


def test_unit_of_the_tarball_runs_with_a_dynamic_user(guest):
    guest.become(empty)
    guest.put(TOP + "/deploy/needletail.service", "needletail.service")
    guest.do(printed(INSTALL, r"`(sudo install[^`]*)`"))
    guest.do("""dpkg-deb -x *.deb files
        sudo cp files/usr/bin/* /usr/local/bin
        sudo cp needletail.service /etc/systemd/system
        sudo systemctl enable --now needletail""")
    store_greeting(guest)
    is_served_during(guest, "sudo systemctl restart needletail")


# --- A cluster --------------------------------------------------------------------------------


@with_a_slow_clock
def test_cluster_forms_from_the_package_alone(guest):
    guest.become(in_a_cluster)
    admin = "redis-cli -p 6660 --no-auth-warning --user admin --pass ADMIN_PASSWORD-of-this-test-and-of-no-other"
    assert guest.do(f"{admin} -h 10.0.0.2 SET gate B44") == "OK"
    guest.eventually(f"{admin} -h 10.0.0.3 GET gate", "B44")
    guest.do("grep '^==== nats-server' /usr/share/doc/needletail/copyright")
    guest.play(PRODUCTION, "Back up")


@with_a_slow_clock
def test_cluster_node_keeps_its_nats_until_it_has_stopped(guest):
    guest.become(in_a_cluster)
    for verb in "restart", "stop":
        cluster_is_whole(guest)
        guest.do(f"sudo systemctl {verb} needletail; sudo journalctl --sync")
        drain = re.findall(r"^Stopping needletail.*?^Stopped needletail", journal(guest), re.M | re.S)[-1]
        assert [line for line in warnings(drain) if re.search("engine|NATS", line)] == []
        assert "Killing" not in drain


@with_a_slow_clock
def test_cluster_node_survives_an_oom_kill_of_nats(guest):
    guest.become(in_a_cluster)
    node = unit(guest, "MainPID")
    nats = guest.do(f"pgrep -P {node}")
    guest.do(f"echo 1000 | sudo tee /proc/{nats}/oom_score_adj; echo f | sudo tee /proc/sysrq-trigger")
    guest.eventually("sudo journalctl -u needletail", "…OOM killer…")
    guest.eventually(f"pgrep -P {node} | grep -vx {nats}")
    cluster_is_whole(guest)
    assert unit(guest, "MainPID") == node


# --- Docker -----------------------------------------------------------------------------------


def commands_in_comments(name):
    return re.findall(r"^#   (.*)", pathlib.Path(TOP, name).read_text(), re.M)


@with_a_slow_clock
def test_docker_builds_and_runs_as_the_guides_say(guest):
    guest.become(in_a_container)
    guest.play(INSTALL, "Get the package")
    guest.do("ls dist/*.deb")

    assert "backend=uring" in guest.do("docker logs needletail")
    guest.eventually("docker inspect -f '{{.State.Health.Status}}' needletail", "healthy")
    assert guest.do("docker stop needletail >/dev/null; docker wait needletail") == "0"
    guest.do("docker rm needletail")

    guest.play("deploy/README.md", "The image")
    guest.eventually('redis-cli -p 6660 --no-auth-warning --user admin --pass "$ADMIN_PASSWORD" GET greeting', "hello")


@with_a_slow_clock
def test_docker_compose_forms_a_cluster_and_forms_it_again(guest):
    guest.become(in_a_container)
    guest.do("docker rm -f needletail")
    secrets, up = commands_in_comments("compose.yaml")
    admin = 'redis-cli --no-auth-warning --user admin --pass "$ADMIN_PASSWORD"'
    guest.do(secrets)
    for count in "1", "2":
        guest.do(up)
        guest.eventually("for port in 6660 6661 6662; do curl -sf 127.0.0.1:$port/ready; done")
        guest.eventually("docker exec debian_one_1 needletail status || true", "…3 of 3 nodes alive…")
        guest.eventually(f"{admin} -p 6660 SADD starts {count} | grep -x '[01]'")
        guest.eventually(f"{admin} -p 6662 SCARD starts", count)
        guest.do("docker-compose down")
