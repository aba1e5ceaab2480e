"""lftp and rclone, unchanged, against a node's FTP, plain and with TLS."""

import os
import subprocess
from functools import partial

import pytest

from clients.node import Node
from harness.ftp import OPTIONS, make_certificate, port_of
from harness.node import binary

pytestmark = pytest.mark.all

LIMIT = 120
SECRET = "alice's secret"
CONTENT = os.urandom(3_000_017)


def make_tree(top):
    files = {
        "empty": b"",
        " odd name ": b"1",
        "größe/猫 1.jpg": CONTENT,
        "a/b/c/d/deep.txt": b"one\r\ntwo\n",
        "-l": b"2",
        ".hidden": b"3",
        **{f"many/{number}": b"%d" % number for number in range(50)},
    }
    for number, (name, content) in enumerate(files.items()):
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(content)
        os.utime(top / name, (1_500_000_000 + number,) * 2)
    (top / "empty folder").mkdir()


def tree(top):
    return {
        str(path.relative_to(top)): path.is_file() and (path.read_bytes(), int(path.stat().st_mtime))
        for path in top.rglob("*")
    }


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def is_secure(request):
    return request.param


@pytest.fixture
def node(home):
    with Node("--shards", "2", *OPTIONS, *make_certificate(binary(), home)) as started:
        started.token("alice")
        yield started


@pytest.fixture
def work(tmp_path):
    """The client's working directory."""
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.fixture
def run(home, work):
    def run(*arguments):
        environment = {**os.environ, "HOME": str(work), "LC_ALL": "C.UTF-8", "SSL_CERT_FILE": home + "/ca.pem"}
        return subprocess.run(
            arguments, cwd=work, env=environment, check=True, timeout=LIMIT, stdout=subprocess.PIPE, text=True
        ).stdout

    return run


@pytest.fixture
def lftp(run, node, home, is_secure):
    settings = [
        "cmd:fail-exit yes",
        "net:max-retries 1",
        f"ssl:ca-file {home}/ca.pem",
        "ftp:ssl-force yes" if is_secure else "ftp:ssl-allow no",
    ]
    opening = [*(f"set {setting}" for setting in settings), f'open -u "alice,{SECRET}" -p {port_of(node)} localhost']
    return lambda commands: run("lftp", "-c", "; ".join([*opening, commands]))


@pytest.fixture
def rclone(run, node, is_secure):
    return partial(
        run,
        "rclone",
        "--config=",
        "--retries=1",
        "--low-level-retries=1",
        "--ftp-host=localhost",
        f"--ftp-port={port_of(node)}",
        "--ftp-user=alice",
        "--ftp-pass=" + run("rclone", "obscure", SECRET).strip(),
        f"--ftp-explicit-tls={is_secure}",
    )


@pytest.mark.needs("lftp")
def test_lftp_uploads_lists_resumes_renames_and_deletes(lftp, work):
    (work / "a").write_bytes(CONTENT[:1_000_000])
    lftp("put a")
    # Only a client that resumes leaves the first bytes as they were.
    (work / "a").write_bytes(bytes(1_000_000) + CONTENT[1_000_000:])
    (work / "b").write_bytes(bytes(500))
    assert lftp("put -c a; mv a b; get -c b; pget -n 4 b -o c; cls -1 -s --block-size=1").split() == ["3000017", "b"]
    assert (work / "b").read_bytes() == bytes(500) + CONTENT[500:] and (work / "c").read_bytes() == CONTENT
    assert lftp("rm b; ls") == ""


@pytest.mark.needs("lftp")
def test_lftp_mirror_there_and_back_gives_an_equal_tree(lftp, work):
    make_tree(work / "there")
    lftp("mirror -R --parallel=3 there tree; mirror --parallel=3 tree back")
    assert tree(work / "back") == tree(work / "there")
    assert "put " not in lftp("mirror -R --dry-run there tree")
    assert lftp("rm -r tree; ls") == ""


@pytest.mark.needs("rclone")
def test_rclone_uploads_lists_reads_from_an_offset_renames_and_deletes(rclone, work):
    make_tree(work / "there")
    rclone("copy", "--create-empty-src-dirs", "there", ":ftp:tree")
    rclone("moveto", ":ftp:tree", ":ftp:moved")
    rclone("copy", "--create-empty-src-dirs", ":ftp:moved", "back")
    assert tree(work / "back") == tree(work / "there")
    rclone("moveto", ":ftp:moved/a/b/c/d/deep.txt", ":ftp:moved/a/up.txt")
    assert rclone("lsf", ":ftp:moved/a").split() == ["b/", "up.txt"]
    assert rclone("cat", "--offset=5", "--count=3", ":ftp:moved/a/up.txt") == "two"
    rclone("purge", ":ftp:moved")
    assert rclone("lsf", ":ftp:") == ""
