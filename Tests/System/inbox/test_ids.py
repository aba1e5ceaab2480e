"""An entry with an id replaces the older one, and can be withdrawn."""

from .sites import INBOX_ENTRIES_MAX, time_of, user
from .test_batches import ONCE, statuses

ID_BYTES_MAX = 128


def rows(site, key):
    return [(entry.get("id"), entry["state"], entry["value"]) for entry in site.entries(key)]


def check_is_no_inbox(site, key, remedy="keep"):
    """Each refusal names the remedy, and changes nothing."""
    before = site.page(key)
    offset = before["entries"][0]["offset"]
    for query in "?id=a", "?quiet=true", "?id=a&quiet=true", "?state=read":
        assert remedy in site.request(409, "POST", site.path("append", key) + query, {"value": 1}).json["error"]
    for refusal in [
        site.batch([key], 1, "?id=a")["errors"][key],
        site.withdraw(key, "a", 409),
        site.mark(key, [offset], status=409),
        site.mark_up_to(key, offset, 409),
        site.page(key, "?state=unread", 409),
        site.page(key, "?id=a", 409),
    ]:
        assert [refusal.get("status", 409), remedy in refusal["error"]] == [409, True]
    assert site.page(key) == before
    assert "unread" not in site.summary(key)
    assert [set(before), set(before["entries"][0]) - {"encoding"}] == [{"entries", "more"}, {"offset", "value"}]


class Ids:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_a_replacement_is_the_newest_entry_and_pushes_no_other_out(self, site):
        key = site.key()
        offsets = [site.notify(key, value, name, keep=3) for value, name in [(1, None), (2, "likes"), (3, "other")]]
        site.mark(key, offsets)
        newest = site.notify(key, 4, "likes", keep=3)
        assert site.entries(key) == [
            {"offset": offsets[0], "state": "read", "time": time_of(offsets[0]), "value": 1},
            {"offset": offsets[2], "id": "other", "state": "read", "time": time_of(offsets[2]), "value": 3},
            {"offset": newest, "id": "likes", "state": "unread", "time": time_of(newest), "value": 4},
        ]
        assert [site.count(key), site.page(key)["unread"]] == [3, 1]

    def test_a_quiet_replacement_takes_the_state_of_the_older_entry(self, site):
        key, states = site.key(), ["unread", "read", "archived"]
        for state in states:
            site.mark(key, [site.notify(key, "old", state)], state)
        for value in "newer", "newest":
            for name in states:
                site.notify(key, value, name, is_quiet=True)
        site.notify(key, "no older one", "new", is_quiet=True)
        site.notify(key, "no id", is_quiet=True)
        assert rows(site, key) == [
            *[(state, state, "newest") for state in states],
            ("new", "unread", "no older one"),
            (None, "unread", "no id"),
        ]
        site.append(key, "loud", "?id=read&quiet=false")
        assert rows(site, key)[-1] == ("read", "unread", "loud")

    def test_a_batch_replaces_in_each_inbox_by_itself(self, site):
        unlimited, *keys = site.keys()
        site.append(unlimited, "old")
        for key in keys[::2]:
            site.mark(key, [site.notify(key, "old", "a")])
        for key in keys[1::2]:
            site.notify(key, "old", "b")
        result = site.batch([unlimited, *keys], "new", "?id=a&quiet=true")
        assert [statuses(result), sorted(result["offsets"])] == [{unlimited: 409}, sorted(keys)]
        for key in keys[::2]:
            assert rows(site, key) == [("a", "read", "new")]
        for key in keys[1::2]:
            assert rows(site, key) == [("b", "unread", "old"), ("a", "unread", "new")]

    def test_only_a_writer_withdraws_an_entry_and_its_id_is_then_free(self, site):
        key, missing = site.keys(2)
        site.mark(key, [site.notify(key, 1, "a"), site.notify(key, 2, "ab")])
        site.withdraw(key, "a", 401, token=None)
        site.withdraw(key, "a", 403, token=user("reader", read=["*"]))
        assert site.withdraw(key, "a", token=user("writer", write=["*"])) == {"deleted": 1}
        site.withdraw(key, "a", 404)
        site.withdraw(missing, "a", 404)
        site.notify(key, 3, "a", is_quiet=True)
        assert [rows(site, key), site.count(missing)] == [[("ab", "read", 2), ("a", "unread", 3)], None]

    def test_a_repeat_removes_nothing_and_must_have_the_same_id_and_quiet(self, site):
        key = site.key()
        site.notify(key, "first", "a")
        site.notify(key, "other", "b")
        offset = site.notify(key, "second", "a", headers=ONCE)
        site.notify(key, "third", "a")
        before = site.page(key)
        assert site.notify(key, "second", "a", headers=ONCE) == offset
        assert site.batch([key], "second", "?id=a", headers=ONCE)["offsets"] == {key: offset}
        for changed in [("another", "a"), ("second", "b"), ("second", None), ("second", "a", True)]:
            site.notify(key, *changed, status=409, headers=ONCE)
        assert site.page(key) == before

    def test_a_log_is_an_inbox_while_its_keep_or_the_tables_is_at_most_1000(self, site):
        key, loose, missing = site.keys(3)
        for query in "?id=a", "?quiet=true", f"?id=a&keep={INBOX_ENTRIES_MAX + 1}", "?id=a&keep_for=1d":
            site.append(missing, 1, query, 409)
        assert site.count(missing) is None
        site.notify(loose, 1, keep=INBOX_ENTRIES_MAX + 1)
        check_is_no_inbox(site, loose)
        site.notify(key, 1, "a", keep=INBOX_ENTRIES_MAX)
        site.notify(key, 2, "a", keep=0, status=409)
        site.append(key, 3, "?id=a")
        assert rows(site, key) == [("a", "unread", 3)]
        site.set_rules(keep=INBOX_ENTRIES_MAX)
        for name in loose, missing:
            site.append(name, 2, "?id=a")
            site.append(name, 3, "?id=a")
        assert [site.values(loose), site.values(missing)] == [[1, 3], [3]]


def test_an_id_is_any_text_of_1_to_128_bytes(site):
    key = site.key()
    names = ["a", "A", "a ", '"\\\n\x01', "a&b=c/%41?#+", "日本 😀", "x" * ID_BYTES_MAX, "é" * (ID_BYTES_MAX // 2)]
    for value in "old", "new":
        for name in names:
            site.notify(key, value, name)
    for query in "id=", "id", "id=" + "x" * 129, "id=x" + "%C3%A9" * 64, "id=a&id=b":
        site.append(key, 1, "?" + query, 400)
        site.batch([key], 1, "?" + query, 400)
        site.request(400, "DELETE", site.path("entries", key) + "?" + query)
    for query in "?id=a&quiet=", "?id=a&quiet=yes":
        site.append(key, 1, query, 400)
    offset = site.entries(key)[0]["offset"]
    for query in f"?id=a&offset={offset}", "?id=a&quiet=true":
        site.request(400, "DELETE", site.path("entries", key) + query)
    assert rows(site, key) == [(name, "unread", "new") for name in names]
    for name in names:
        site.withdraw(key, name)
    assert site.count(key) == 0


def test_a_delete_of_the_whole_log_takes_no_id(site):
    key = site.key()
    site.notify(key, 1, "a")
    for route in "log", "key":
        site.request(400, "DELETE", site.path(route, key) + "?id=a")
    assert site.values(key) == [1]


def test_a_log_of_bytes_is_no_inbox(site):
    site.set_rules(keep=5)
    key = site.key()
    site.request(201, "PUT", site.path("log", key), None, headers=["Content-Type: application/octet-stream"])
    site.append_bytes(key, b"\xff")
    (entry,) = site.entries(key)
    site.append(key, 1, "?id=a", 409)
    site.mark(key, [entry["offset"]], status=409)
    site.page(key, "?state=unread", 409)
    assert [set(site.page(key)), set(entry)] == [{"entries", "more"}, {"offset", "value", "encoding"}]


def test_a_log_whose_limit_is_lifted_is_no_inbox_and_loses_no_entry(site):
    own, ruled = site.keys(2)
    site.set_rules(keep=5)
    for key, keep in (own, 5), (ruled, 0):
        for number in range(4):
            site.mark(key, [site.notify(key, number, f"id{number % 3}", keep=keep)])
    site.set_rules(keep=0)
    site.append(own, 4, "?keep=0")
    site.append(ruled, 4)
    for key in own, ruled:
        check_is_no_inbox(site, key)
        site.request(204, "POST", site.path("log", key), list(range(5, 1500)))
        site.delete_entry(key, site.entries(key)[1]["offset"])
        assert site.values(key) == [1, *range(3, 1500)]


def test_a_repeat_removes_nothing_after_a_kill(site):
    key = site.key()
    offset = site.notify(key, "first", "a", headers=ONCE)
    site.notify(key, "second", "a")
    site.restart()
    assert site.notify(key, "first", "a", headers=ONCE) == offset
    site.notify(key, "first", "b", status=409, headers=ONCE)
    assert site.values(key) == ["second"]


def test_a_refused_replacement_removes_nothing(site):
    key = site.key()
    site.notify(key, "kept", "a", token=user("owner", write=["*"]))
    before = site.page(key)
    site.notify(key, "x" * (2 << 20), "a", status=507)
    site.notify(key, 1, "a", status=412, headers=["If-None-Match: *"])
    site.request(204, "POST", site.path("log", key), b"", headers=["Stream-Closed: true"])
    site.notify(key, 1, "a", status=409)
    assert site.page(key) == before
