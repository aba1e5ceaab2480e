"""The recipes that docs/guides/inboxes.md quotes from here."""

import random
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from unittest import mock

import httpx
import pytest

from harness import until
from harness.members import LONG_TIMEOUT_S
from harness.node import binary
from harness.receiver import PUSH_KEYS, Receiver
from harness.spread import Spread
from harness.stored_bytes import stored_bytes
from harness.subscribers import SIGNING_KEY, Stream, make_token
from needletail import Client, Refused, sign_token

from .sites import OPTIONS, ROOT, SECRETS, TOKEN_S, Site
from .visitors import PUSH

#: It has only the rights that the guide gives to the backend.
GUIDES_BACKEND = make_token("backend", TOKEN_S, needletail="backend", write=["inbox/*"])
#: The guide adds this right for digests and bundles.
READING_BACKEND = make_token("backend", TOKEN_S, needletail="backend", read=["inbox/*"], write=["inbox/*"])
ALICE, BOB, CAROL = "id-of-alice", "id-of-bob", "id-of-carol"


def on_webhook(event, send_email):
    if event["event"] == "Appended":
        send_email(event["key"], event["value"])


def notify(backend, preferences, user_ids, kind, value):
    entries = []
    for user_id in user_ids:
        choice = preferences.get((user_id, kind), "everywhere")
        if choice != "off":
            entries.append({"key": user_id, "value": value, "hooks": choice == "everywhere"})
    result = backend.append_entries("inbox", entries, keep=50, keep_for="30d", ttl="30d")
    return {entries[position]["key"]: error for position, error in result["errors"].items()}


def inbox_summaries(node_url, token):
    url = httpx.URL(f"{node_url}/inbox/store?limit=1000")
    with httpx.Client(headers={"Authorization": f"Bearer {token}"}, timeout=30) as http:
        while True:
            reply = http.get(url)
            reply.raise_for_status()
            for user_id, record in reply.json().items():
                yield user_id, record["value"]
            if "next" not in reply.links:
                return
            url = url.copy_with(query=httpx.URL(reply.links["next"]["url"]).query)


def send_digests(backend, summaries, mailed_up_to, send_email):
    for user_id, summary in summaries:
        mailed = mailed_up_to.get(user_id) or ""
        if not summary.get("unread") or summary["last"] <= mailed:
            continue
        entries = backend.entries("inbox", user_id, limit=1000)["entries"]
        later = [entry for entry in entries if entry["offset"] > mailed]
        if unread := [entry["value"] for entry in later if entry["state"] == "unread"]:
            send_email(user_id, unread)
        if later:
            mailed_up_to[user_id] = later[0]["offset"]


def notify_of_comment(backend, user_id, post_id, comment_id):
    bundle_id = f"comments/{post_id}"
    for attempt in range(50):
        page = backend.entries("inbox", user_id, id=bundle_id)
        count, counted = 1, []
        if page["entries"]:
            [bundle] = page["entries"]
            counted = bundle["value"]["counted"]
            if bundle["state"] == "unread":
                count += bundle["value"]["count"]
        if comment_id in counted:
            return
        title = "1 new comment" if count == 1 else f"{count} new comments"
        value = {"title": title, "count": count, "counted": [*counted, comment_id][-20:]}
        try:
            backend.append(
                "inbox", user_id, value, id=bundle_id, if_version=page["version"], keep=50, keep_for="30d", ttl="30d"
            )
            return
        except Refused as refusal:
            if refusal.status != 412:
                raise
        time.sleep(random.uniform(0, 0.02 * attempt))
    raise TimeoutError(f"The inbox of {user_id} keeps changing: try again later")


def page_tokens(secret, user_id, sid, board_ids):
    inbox = [f"inbox/{user_id}"]
    boards = [f"boards/{board_id}/*" for board_id in board_ids]
    return {
        "inbox": sign_token(secret, user_id, sid=sid, read=inbox, mark=inbox),
        "boards": sign_token(secret, user_id, sid="boards", read=boards),
    }


def on_rights_changed(backend, user_id):
    backend.revoke(user_id, sid="boards")


def on_sign_out(backend, user_id, sid):
    backend.revoke(user_id, sid=sid)
    backend.revoke(user_id, sid="boards")


def erase(backend, user_id):
    backend.revoke(user_id)
    backend.delete("inbox", user_id)


def url_of(site):
    return f"http://127.0.0.1:{site.node.port}"


def connect(site, token=GUIDES_BACKEND):
    return site.enter_context(Client(url_of(site), token))


def page_token(user_id):
    return make_token(user_id, TOKEN_S, read=[f"inbox/{user_id}"], mark=[f"inbox/{user_id}"])


def mark(site, user_id, offset, state):
    site.request(200, "POST", f"/inbox/mark/{user_id}", {"offsets": [offset], "state": state}, page_token(user_id))


def test_an_email_goes_only_for_an_entry_that_is_unread_after_the_wait(site):
    def send(user_id, title, **options):
        return backend.append("inbox", user_id, {"title": title}, keep=50, **options)

    backend, receiver = connect(site), site.enter_context(Receiver())
    # The guide's ten seconds could pass on a busy machine before the test has read anything.
    hook = {"topics": ["inbox/*"], "url": receiver.url + "/unread", "wait": "1h", "only": "unread", "parallel": 32}
    site.request(201, "PUT", "/hooks/unread", hook, ROOT)
    mark(site, ALICE, send(ALICE, "read"), "read")
    mark(site, ALICE, send(ALICE, "archived"), "archived")
    send(ALICE, "withdrawn", id="invitation")
    backend.withdraw("inbox", ALICE, "invitation")
    backend.append_many("inbox", [ALICE, BOB], {"title": "new terms"}, id="terms", hooks=False, keep=50)
    send(ALICE, "1 like", id="likes")
    # A key's entries arrive in order, so nothing follows these two.
    send(ALICE, "2 likes", id="likes")
    send(BOB, "his first")
    assert receiver.posts == []
    site.node.advance_clock(3601)
    until(
        lambda: {"2 likes", "his first"} <= {post.json["value"]["title"] for post in receiver.at("/unread")},
        "the webhook misses an entry",
    )
    emails = []
    for post in receiver.at("/unread"):
        on_webhook(post.json, lambda *email: emails.append(email))
    assert sorted(emails, key=str) == [(ALICE, {"title": "2 likes"}), (BOB, {"title": "his first"})]


def test_a_corrected_announcement_stays_read_for_those_who_have_read_it(site):
    backend = connect(site)
    offsets = backend.append_many("inbox", [ALICE, BOB], "new trems", id="terms", keep=50)["offsets"]
    mark(site, ALICE, offsets[ALICE], "read")
    assert backend.append_many("inbox", [ALICE, BOB], "new terms", id="terms", quiet=True, keep=50)["errors"] == {}
    for user_id, state in (ALICE, "read"), (BOB, "unread"):
        [entry] = site.request(200, "GET", f"/inbox/entries/{user_id}").json["entries"]
        assert (entry["value"], entry["state"]) == ("new terms", state)


def test_a_muted_notification_reaches_the_inbox_but_no_hook(site):
    backend, receiver = connect(site, READING_BACKEND), site.enter_context(Receiver())
    site.request(201, "PUT", "/hooks/emails", {"topics": ["inbox/*"], "url": receiver.url + "/emails"}, ROOT)
    preferences = {(BOB, "likes"): "inbox", (CAROL, "likes"): "off"}
    users = [ALICE, BOB, CAROL]
    assert notify(backend, preferences, users, "likes", "a like") == {}
    assert notify(backend, preferences, users, "mentions", "a mention") == {}

    def emails(user_id):
        return [post.json["value"] for post in receiver.at("/emails") if post.json["key"] == user_id]

    # A key's entries arrive in order, so no like follows the mention.
    until(lambda: all("a mention" in emails(user_id) for user_id in users), "the webhook misses a mention")
    assert ["a like" in emails(user_id) for user_id in users] == [True, False, False]
    assert [backend.entries("inbox", user_id)["unread"] for user_id in users] == [2, 2, 1]

    backend.close_log("inbox", CAROL)
    assert list(notify(backend, {(ALICE, "news"): "off"}, users, "news", "news")) == [CAROL]


def run_digest(site, backend, mailed_up_to):
    """Returns the emails by user, the number of listings, and the number of other requests."""
    emails = {}
    with mock.patch.object(httpx.Client, "send", autospec=True, side_effect=httpx.Client.send) as send:
        send_digests(backend, inbox_summaries(url_of(site), READING_BACKEND), mailed_up_to, emails.__setitem__)
    listings = sum(call.args[1].url.path == "/inbox/store" for call in send.call_args_list)
    return emails, listings, send.call_count - listings


def test_a_digest_reads_only_inboxes_with_unread_entries_and_mails_each_entry_once(site):
    backend, mailed_up_to = connect(site, READING_BACKEND), {}
    assert backend.append_many("inbox", range(2500), "old", state="read", keep=50)["errors"] == {}
    users = [str(number) for number in range(0, 2500, 100)]
    backend.append_many("inbox", users, "Monday")
    assert run_digest(site, backend, mailed_up_to) == ({user_id: ["Monday"] for user_id in users}, 3, len(users))
    assert run_digest(site, backend, mailed_up_to) == ({}, 3, 0)

    backend.append("inbox", "0", "Tuesday morning")
    backend.append("inbox", "0", "Tuesday evening")
    backend.mark("inbox", "100", backend.append("inbox", "100", "read in time"))
    assert run_digest(site, backend, mailed_up_to) == ({"0": ["Tuesday evening", "Tuesday morning"]}, 3, 2)
    assert run_digest(site, backend, mailed_up_to) == ({}, 3, 0)


@pytest.fixture(params=["one node", "three nodes"])
def backends(request, home):
    """A client for each node."""
    with ExitStack() as stack:
        if request.param == "one node":
            sites = [request.getfixturevalue("site")]
        else:
            # The nodes of a busy machine must not pass for dead.
            cluster = Spread(binary(), home, 3, *OPTIONS, "--ttl", "10s", replicas=None, env=SECRETS)
            sites = [stack.enter_context(Site(node)) for node in stack.enter_context(cluster).nodes]
        yield [connect(site, READING_BACKEND) for site in sites]


def bundles(backend):
    """The header makes a node of a cluster wait for all acknowledged writes."""
    page = backend.request("GET", f"/inbox/entries/{ALICE}", headers={"X-Consistency": "strong"})
    return [(entry["value"]["title"], entry["state"]) for entry in page["entries"]]


def test_ten_simultaneous_comments_give_one_bundle_that_starts_again_once_it_is_read(backends):
    def comment(number):
        all_ready.wait()
        notify_of_comment(backends[number % len(backends)], ALICE, 9, number)

    all_ready = threading.Barrier(10, timeout=LONG_TIMEOUT_S)
    first, last = backends[0], backends[-1]
    with ThreadPoolExecutor(10) as threads:
        list(threads.map(comment, range(10)))
    assert bundles(first) == [("10 new comments", "unread")]

    first.mark("inbox", ALICE, first.entries("inbox", ALICE)["entries"][0]["offset"])
    notify_of_comment(last, ALICE, 9, 3)
    assert bundles(first) == [("10 new comments", "read")], "a job that runs again has counted its comment twice"
    notify_of_comment(last, ALICE, 9, 10)
    assert bundles(first) == [("1 new comment", "unread")]


def test_a_bundle_is_right_after_a_page_that_lags_and_after_a_lost_reply(site):
    def lose_first_reply(http, request, **options):
        reply = send(http, request, **options)
        if reply.status_code == 201 and not lost:
            lost.append(reply.read())
            raise httpx.ReadError("lost")
        return reply

    backend, send, lost = connect(site, READING_BACKEND), httpx.Client.send, []
    pages = [backend.entries("inbox", ALICE)]
    for number in range(2):
        notify_of_comment(backend, ALICE, 9, number)
        pages.append(backend.entries("inbox", ALICE))
    with mock.patch.object(backend, "entries", side_effect=pages):
        notify_of_comment(backend, ALICE, 9, 2)
    assert bundles(backend) == [("3 new comments", "unread")]
    with mock.patch.object(httpx.Client, "send", lose_first_reply):
        notify_of_comment(backend, ALICE, 9, 3)
    assert (len(lost), bundles(backend)) == (1, [("4 new comments", "unread")])


def test_a_user_who_leaves_a_board_keeps_her_inbox_and_her_web_push_until_she_signs_out(start_site):
    def status(path, token):
        return site.node.request("GET", path, None, token).status

    def follow(path, token):
        events = iter(site.enter_context(closing(Stream(site.node, path, token))).event, None)
        next(event for event in events if event["event"] == "following")
        return events

    def her_hooks():
        return site.request(200, "GET", f"/admin/hooks?owner=app:{ALICE}", token=ROOT).body

    site = start_site(*PUSH)
    backend, receiver = connect(site), site.enter_context(Receiver())
    backend.append("inbox", ALICE, "Welcome", keep=50)
    for board_id in 1, 2:
        site.request(201, "POST", f"/boards/append/{board_id}/cards", {"value": "a card"})
    old = page_tokens(SIGNING_KEY, ALICE, "laptop", [1, 2])
    push = {"endpoint": receiver.url + "/push", "keys": PUSH_KEYS}
    connect(site, old["inbox"]).request("PUT", "/hooks/her-browser", {"topics": [f"inbox/{ALICE}"], "push": push})
    bell = follow(f"/inbox/subscribe/{ALICE}", old["inbox"])
    assert status("/boards/entries/2/cards", old["boards"]) == 200

    on_rights_changed(backend, ALICE)
    new = page_tokens(SIGNING_KEY, ALICE, "laptop", [1])
    assert status("/boards/entries/2/cards", old["boards"]) == 401
    assert [status(f"/boards/entries/{board_id}/cards", new["boards"]) for board_id in (1, 2)] == [200, 403]
    assert status("/boards/entries/1/cards", page_tokens(SIGNING_KEY, ALICE, "laptop", [])["boards"]) == 403
    backend.append("inbox", ALICE, "A mention")
    assert next(bell)["value"] == "A mention"
    receiver.wait("/push", 1)
    assert b"her-browser" in her_hooks()

    on_sign_out(backend, ALICE, "laptop")
    assert status(f"/inbox/entries/{ALICE}", new["inbox"]) == status("/boards/entries/1/cards", new["boards"]) == 401
    until(lambda: b"her-browser" not in her_hooks(), "her push hook outlasts her sign-out")


def use_inbox(site, backend, receiver, user_id):
    """Leaves a text of the user in each location that holds one. Returns these texts."""
    locations = ["oldest", "archived", "paged", "batched", "newest", "id", "pending"]
    texts = {location: f"{location} of {user_id[::-1]}" for location in locations}
    page = connect(site, page_token(user_id))
    backend.append("inbox", user_id, texts["oldest"], keep=1000)
    mark(site, user_id, backend.append("inbox", user_id, texts["archived"]), "archived")
    site.request(
        204, "POST", f"/inbox/log/{user_id}", [{"title": texts["paged"], "body": "Your order has shipped. " * 20}] * 900
    )
    backend.append_many("inbox", [user_id], texts["batched"])
    backend.append("inbox", user_id, texts["newest"], id=texts["id"], idempotency_key=f"key of {user_id}")
    texts["push address"] = f"{receiver.url}/{user_id[::-1]}"
    push = {"endpoint": texts["push address"], "keys": PUSH_KEYS}
    page.request("PUT", "/hooks/browser", {"topics": [f"inbox/{user_id}"], "push": push, "wait": "24h"})
    backend.append("inbox", user_id, texts["pending"])
    until(lambda: page.request("GET", "/hooks/browser")["owed"], "no push is pending", pause=0.02)
    return texts


def found_in(directory, texts):
    data = stored_bytes(directory)
    return {location for location, text in texts.items() if text.encode() in data}


def restore_new_backup(site, name):
    """A restore moves the backup's files into place as they are."""
    directory = f"{site.node.directory}-{name}"
    backup = site.request(200, "GET", "/admin/backup", token=ROOT).body
    subprocess.run([binary(), "restore", "-", directory], input=backup, check=True, capture_output=True)
    return directory


def prepare_erasure(site):
    """The search must find all her texts before the recipe, or their absence would prove nothing."""
    backend, receiver = connect(site), site.enter_context(Receiver())
    hers, his = (use_inbox(site, backend, receiver, user_id) for user_id in (ALICE, BOB))
    assert found_in(restore_new_backup(site, "before"), hers) == set(hers)
    # Only the journal is sure to have an entry that was replaced or withdrawn.
    for location in "in the journal", "replaced", "withdrawn":
        hers[location] = f"{location} after the snapshot"
    backend.append("inbox", ALICE, hers["in the journal"])
    backend.append("inbox", ALICE, hers["replaced"], id="brief")
    backend.append("inbox", ALICE, hers["withdrawn"], id="brief")
    backend.withdraw("inbox", ALICE, "brief")
    assert found_in(site.node.directory, hers) == set(hers)
    return backend, hers, his


def check_erased(directory, hers, his):
    assert found_in(directory, hers) == set()
    assert found_in(directory, his) == set(his)
    # The guide says that her id remains while she is revoked.
    assert found_in(directory, {"id": ALICE}) == {"id"}


def test_after_the_recipe_and_a_snapshot_her_text_is_neither_in_the_data_folder_nor_in_a_new_backup(start_site):
    site = start_site(*PUSH)
    backend, hers, his = prepare_erasure(site)
    erase(backend, ALICE)
    site.request(200, "POST", "/admin/snapshot", token=ROOT)
    check_erased(site.node.directory, hers, his)
    check_erased(restore_new_backup(site, "after"), hers, his)


def test_a_backup_right_after_the_recipe_lacks_her_text_and_also_cleans_the_data_folder(start_site):
    site = start_site(*PUSH)
    backend, hers, his = prepare_erasure(site)
    erase(backend, ALICE)
    check_erased(restore_new_backup(site, "after"), hers, his)
    check_erased(site.node.directory, hers, his)
