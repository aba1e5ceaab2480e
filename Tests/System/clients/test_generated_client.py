"""A client that openapi-python-client has just generated from a node's /openapi.json."""

import compileall
import fcntl
import subprocess
import sys

import pytest

from clients.node import Node
from harness import TOP

pytestmark = pytest.mark.all

#: The generator needs an older httpx than the tests, so it has an environment of its own.
GENERATOR = TOP + "/.build/openapi-generator"


@pytest.fixture(scope="module")
def generator():
    """The folder with its programs."""
    with open(GENERATOR + ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", GENERATOR], check=True)
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--python", GENERATOR]
        subprocess.run([*pip, "install", "--no-compile", "--group", "openapi-generator"], cwd=TOP, check=True)
    return GENERATOR + "/bin"


@pytest.fixture(scope="module")
def node():
    with Node("--shards", "1") as started:
        yield started


@pytest.fixture(scope="module")
def folder(generator, node, tmp_path_factory):
    """The generated package."""
    home = tmp_path_factory.mktemp("generated")
    command = ["openapi-python-client", "generate", "--url", f"http://{node.address}/openapi.json"]
    command += ["--meta", "none", "--output-path", "needletail_api", "--fail-on-warning"]
    subprocess.run(command, cwd=home, env={"PATH": generator}, check=True, stdout=subprocess.DEVNULL)
    return home / "needletail_api"


@pytest.fixture
def client(folder, node, monkeypatch):
    pytest.importorskip("attrs")
    monkeypatch.syspath_prepend(folder.parent)
    from needletail_api import AuthenticatedClient

    with AuthenticatedClient(f"http://{node.address}", node.token("alice")) as client:
        yield client


def test_each_operation_has_a_module_that_compiles(node, folder):
    paths = node.request("GET", "/openapi.json")[1]["paths"]
    operations = [operation["operationId"].lower() for path in paths.values() for operation in path.values()]
    modules = [file.stem.replace("_", "") for file in folder.glob("api/*/[a-z]*.py")]
    assert sorted(modules) == sorted(operations)
    assert compileall.compile_dir(folder, quiet=1)


def test_it_puts_gets_patches_and_deletes(client):
    from needletail_api.api.records import delete_record, get_record, patch_record, put_record
    from needletail_api.models import Patch, Value

    target = {"table": "flights", "key": "LH/454", "client": client}
    assert put_record.sync(**target, body=Value({"gate": "B42"}), if_none_match="*").version == 1
    assert put_record.sync_detailed(**target, body=Value(1), if_match='"7"').status_code == 412
    assert patch_record.sync(**target, body=Patch.from_dict({"state": "boarding"})).version == 2
    assert get_record.sync(**target).value == {"gate": "B42", "state": "boarding"}
    assert delete_record.sync_detailed(**target).status_code == 200
    assert get_record.sync_detailed(**target).status_code == 404


def test_it_appends_to_one_log_and_to_many_and_pages(client):
    from needletail_api.api.records import append, append_to_many, delete_entry, get_record, read_entries
    from needletail_api.models import Batch, Value

    target = {"table": "inbox", "key": "17", "client": client}
    first, second = [append.sync(**target, body=Value(number), keep=50).offset for number in (1, 2)]
    result = append_to_many.sync("inbox", client=client, body=Batch(["17", "18"], 3), idempotency_key="notice-3")
    assert (sorted(result.offsets.to_dict()), result.errors.to_dict()) == (["17", "18"], {})
    assert get_record.sync(**target, after=first).after == 2

    newest = read_entries.sync(**target, limit=2)
    assert [(entry.offset, entry.value) for entry in newest.entries] == [(result.offsets["17"], 3), (second, 2)]
    older = read_entries.sync(**target, before=second)
    assert ([entry.value for entry in older.entries], newest.more, older.more) == ([1], True, False)
    assert delete_entry.sync(**target, offset=first).deleted == 1
    assert read_entries.sync(**target, before=second).entries == []
