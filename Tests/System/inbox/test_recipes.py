"""The recipes that docs/guides/inboxes.md quotes from here."""

import subprocess

from harness import until
from harness.node import binary
from harness.receiver import PUSH_KEYS, Receiver
from harness.stored_bytes import stored_bytes
from harness.subscribers import make_token
from needletail import Client

from .sites import ROOT, TOKEN_S
from .visitors import PUSH

#: It has only the rights that the guide gives to the backend.
GUIDES_BACKEND = make_token("backend", TOKEN_S, needletail="backend", write=["inbox/*"])
ALICE, BOB = "id-of-alice", "id-of-bob"


def on_webhook(event, send_email):
    if event["event"] == "Appended" and not event["value"].get("silent"):
        send_email(event["key"], event["value"])


def erase(backend, user_id):
    backend.revoke(user_id)
    backend.delete("inbox", user_id)


def connect(site, token=GUIDES_BACKEND):
    return site.enter_context(Client(f"http://127.0.0.1:{site.node.port}", token))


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
    backend.append_many("inbox", [ALICE, BOB], {"title": "new terms", "silent": True}, id="terms", keep=50)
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
