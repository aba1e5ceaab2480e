"""needletail.py against a node that restarts, drops and goes silent; `own_clients.py` starts it."""
import pathlib
import queue
import random
import shutil
import subprocess
import sys
import tempfile
import threading
from urllib.request import Request, urlopen

from node import name_of, report

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3] / "clients" / "python"))
import needletail  # noqa: E402
from needletail import Refused, append, delete, follow, get, patch, post, put, watch  # noqa: E402

LIMIT = 30


def run(node, trouble):
    table = f"p{random.randrange(10**6)}"
    secret = {"secret": "a long secret"}

    def token():
        return post(f"{node}/auth/{table}", secret)["token"]

    def key(name):
        return f"{node}/{table}/key/{name}"

    class Listener:
        """What a watch yields, as `key=value`, with a `+` where it was there before."""

        def __init__(self, path, **options):
            self.events, self.unread = [], queue.Queue()
            threading.Thread(target=self.listen, args=(node + path, options), daemon=True).start()

        def listen(self, url, options):
            try:
                for change in watch(url, **options):
                    said = f"={change['value']['value']}" if "value" in change else " " + change["event"]
                    self.unread.put(("+" if "initial" in change else "") + change["key"] + said)
            except Refused as error:
                self.unread.put(f"refused {error.status}")

        def until(self, text):
            while text not in self.events:
                try:
                    self.events.append(self.unread.get(timeout=LIMIT))
                except queue.Empty:
                    raise AssertionError(f"never received {text}: {self.events}") from None

    def writes_reads_changes_and_deletes_a_record():
        assert put(key("a%2Fb"), {"n": 1}, token)["version"] == 1
        assert patch(key("a%2Fb"), {"m": 2}, token())["value"] == {"n": 1, "m": 2}
        assert get(key("a%2Fb"))["value"] == {"n": 1, "m": 2}
        for headers, who, status in [({"If-Match": '"1"'}, token, 412), ({}, None, 401)]:
            try:
                put(key("a%2Fb"), 3, who, headers)
                raise AssertionError("this was not refused")
            except Refused as error:
                assert error.status == status, error
                assert status == 401 or error.record["version"] == 2
        assert delete(key("a%2Fb"), token)["message"] == "Deleted locally"
        assert get(key("a%2Fb")) is None

    def stores_for_a_while_counts_and_deletes_by_prefix_and_watches_a_key_with_slashes():
        assert post(f"{node}/{table}/store?ttl=1h", {"p/1/a": 1, "p/2": 2}, token) == {"stored": 2}
        assert "expires_at" in get(key("p/1/a"))
        one = Listener(f"/{table}/subscribe/p/1/a")
        one.until("+p/1/a=1")
        assert get(f"{node}/{table}/count?prefix=p/") == {"count": 2}
        assert delete(f"{node}/{table}/keys?prefix=p/", token) == {"deleted": 2}
        one.until("p/1/a Deleted")

    def reaches_the_present_state_after_drains_kills_and_cuts():
        for name in ["r1", "r2", "r3"]:
            put(key(name), 0, token)
        everything = Listener(f"/{table}/subscribe?prefix=r")
        for name in ["r1", "r2", "r3"]:
            everything.until(f"+{name}=0")
        for number, what in enumerate(["drain", "kill", "cut"], start=1):
            everything.events.clear()
            trouble([what])
            put(key("r1"), number, token)
            delete(key("r3"), token)
            everything.until(f"r1={number}")
            everything.until("r3 Deleted")
            put(key("r3"), number, token)
            everything.until(f"r3={number}")
            assert sorted(everything.events) == [f"r1={number}", "r3 Deleted", f"r3={number}"], \
                everything.events

    def notices_a_network_that_is_gone_without_a_word():
        put(key("w"), 1, token)
        quiet = Listener(f"/{table}/subscribe/w", silence=2)
        quiet.until("+w=1")
        trouble(["silence"])
        put(key("w"), 2, token)
        quiet.until("w=2")
        assert quiet.events == ["+w=1", "w=2"], quiet.events

    def a_closed_table_needs_a_token_and_a_function_has_the_next():
        trouble(["close", table + "x"])
        Listener(f"/{table}x/subscribe").until("refused 401")
        asked = threading.Semaphore(0)

        def next_token():
            asked.release()
            return token()

        closed = Listener(f"/{table}x/subscribe", token=next_token)
        assert asked.acquire(timeout=LIMIT) and asked.acquire(timeout=LIMIT)
        put(f"{node}/{table}x/key/k", 1, token)
        closed.events.append(closed.unread.get(timeout=LIMIT))
        assert closed.events[0].endswith("k=1")

    def follows_a_log_through_a_kill_until_it_is_closed():
        log, resets = f"{node}/{table}/subscribe/log", []

        def add(value, query=""):
            return append(f"{node}/{table}/append/log{query}", value, token)["offset"]

        first, _, _ = add(1), add(2), add(3)
        entries = follow(log, -2)
        assert [next(entries)["value"] for _ in range(2)] == [2, 3]
        trouble(["kill"])
        add(4, "?keep=2")
        post(f"{node}/{table}/log/log", None, token, {"Stream-Closed": "true"})
        assert [entry["value"] for entry in entries] == [4]
        assert [entry["value"] for entry in follow(log, first, on_reset=lambda: resets.append(1))] == [3, 4]
        assert resets == [1]

    def gets_the_bytes_of_a_file():
        url, fields = f"{node}/file/{table}/a.jpg", {"Authorization": "Bearer " + token(), "Content-Type": "image/jpeg"}
        urlopen(Request(url, b"\xff\xd8", fields, method="PUT")).close()
        assert get(url, token) == b"\xff\xd8"

    def is_installed_by_pip_from_its_folder():
        with tempfile.TemporaryDirectory() as place:
            shutil.copytree(pathlib.Path(needletail.__file__).parent, place + "/source")
            subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", place, place + "/source"],
                           check=True, capture_output=True)
            subprocess.run([sys.executable, "-c", "from needletail import follow"], cwd=place, check=True)

    for test in [
            follows_a_log_through_a_kill_until_it_is_closed, gets_the_bytes_of_a_file, is_installed_by_pip_from_its_folder,
            writes_reads_changes_and_deletes_a_record, reaches_the_present_state_after_drains_kills_and_cuts,
            stores_for_a_while_counts_and_deletes_by_prefix_and_watches_a_key_with_slashes,
            notices_a_network_that_is_gone_without_a_word,
            a_closed_table_needs_a_token_and_a_function_has_the_next]:
        try:
            test()
            report(f"{needletail.__name__}.py {name_of(test)}")
        except Exception as error:
            report(f"{needletail.__name__}.py {name_of(test)}", error)
