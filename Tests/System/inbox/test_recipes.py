"""The recipes that docs/guides/inboxes.md quotes from here."""

import subprocess

from harness import until
from harness.node import binary
from harness.receiver import PUSH_KEYS, Receiver
from harness.stored_bytes import stored_bytes
from harness.subscribers import make_token
from needletail import Client

from .sites import ROOT, TOKEN_S, user

PUSH = ["--push-contact", "mailto:ops@example.org", "--push-allow", "127.0.0.0/8"]
#: It has only the rights that the guide gives to the backend.
GUIDES_BACKEND = make_token(
    "backend", TOKEN_S, needletail="backend", read=["read/*"], write=["inbox/*", "read/*", "dismissed/*"]
)
ALICE, BOB = "id-of-alice", "id-of-bob"


def on_webhook(backend, event, send_email):
    if event["event"] != "Appended" or event["value"].get("silent"):
        return
    read = backend.get("read", event["key"])
    # Her page writes the marker, so it may be any JSON.
    read_up_to = str(read["value"]) if read else ""
    if read_up_to < event["offset"]:
        send_email(event["key"], event["value"])


def erase(backend, user_id):
    backend.revoke(user_id)
    for table in "inbox", "read", "dismissed":
        backend.delete(table, user_id)


def connect(site, token=GUIDES_BACKEND):
    return site.enter_context(Client(f"http://127.0.0.1:{site.node.port}", token))


def page_token(user_id):
    return user(user_id, read=[f"inbox/{user_id}", f"read/{user_id}"], write=[f"read/{user_id}"])


def test_an_email_goes_only_for_an_entry_that_is_unread_after_the_wait(site):
    backend, receiver = connect(site), site.enter_context(Receiver())
    # The guide's ten seconds could pass on a busy machine before the test has read anything.
    hook = {"topics": ["inbox/*"], "url": receiver.url + "/unseen", "wait": "1h", "parallel": 32}
    site.request(201, "PUT", "/hooks/unseen", hook, ROOT)
    seen = backend.append("inbox", ALICE, {"title": "seen"})
    dismissed = backend.append("inbox", ALICE, {"title": "dismissed"})
    backend.append_many("inbox", [ALICE, BOB], {"title": "new terms", "silent": True})
    backend.append("inbox", ALICE, {"title": "unseen"})
    backend.append("inbox", BOB, {"title": "his first"})
    page = connect(site, page_token(ALICE))
    page.put("read", ALICE, seen)
    connect(site, page_token(BOB)).put("read", BOB, 0)
    backend.delete_entry("inbox", ALICE, dismissed)
    assert receiver.posts == []
    site.node.advance_clock(3601)
    until(
        lambda: {"unseen", "his first"} <= {post.json["value"]["title"] for post in receiver.at("/unseen")},
        "the webhook misses an entry",
    )
    emails = []
    for post in receiver.at("/unseen"):
        on_webhook(backend, post.json, lambda *email: emails.append(email))
    assert sorted(emails, key=str) == [(ALICE, {"title": "unseen"}), (BOB, {"title": "his first"})]


def use_inbox(site, backend, receiver, user_id):
    """Leaves a text of the user in each location that holds one. Returns these texts."""
    texts = {
        location: f"{location} of {user_id[::-1]}"
        for location in ["oldest", "dismissed", "paged", "newest", "batched", "pending"]
    }
    page = connect(site, page_token(user_id))
    backend.append("inbox", user_id, texts["oldest"])
    dismissed = backend.append("inbox", user_id, texts["dismissed"])
    site.request(
        204, "POST", f"/inbox/log/{user_id}", [{"title": texts["paged"], "body": "Your order has shipped. " * 8}] * 2000
    )
    backend.append_many("inbox", [user_id], texts["batched"])
    texts["read marker"] = backend.append("inbox", user_id, texts["newest"], idempotency_key=f"key of {user_id}")
    page.put("read", user_id, texts["read marker"])
    backend.delete_entry("inbox", user_id, dismissed)
    backend.put("dismissed", user_id, dismissed)
    texts["dismissal"] = dismissed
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
    hers["in the journal"] = "written after the snapshot"
    backend.append("inbox", ALICE, hers["in the journal"])
    assert found_in(site.node.directory, hers) == set(hers)
    return backend, hers, his


def check_erased(directory, hers, his):
    assert found_in(directory, hers) == set()
    assert found_in(directory, his) == set(his)
    # The guide says that her id remains.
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
