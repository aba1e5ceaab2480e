"""lftp and rclone, unchanged, against a node's FTP, plain and with TLS."""

import os
import pathlib
import shutil
import subprocess
import tempfile
from functools import partial

from clients.node import Node
from harness.ftp import OPTIONS, make_certificate, port_of
from harness.machine import need
from harness.node import binary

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


def run(work, *words):
    environment = {**os.environ, "HOME": str(work), "LC_ALL": "C.UTF-8", "SSL_CERT_FILE": keys + "/ca.pem"}
    return subprocess.run(
        words, cwd=work, env=environment, check=True, timeout=LIMIT, stdout=subprocess.PIPE, text=True
    ).stdout


def lftp(work, is_secure, commands):
    settings = [
        "cmd:fail-exit yes",
        "net:max-retries 1",
        f"ssl:ca-file {keys}/ca.pem",
        "ftp:ssl-force yes" if is_secure else "ftp:ssl-allow no",
    ]
    opening = f'open -u "alice,{SECRET}" -p {port_of(node)} localhost'
    return run(work, "lftp", "-c", "; ".join([*(f"set {setting}" for setting in settings), opening, commands]))


def rclone(work, is_secure, *words):
    return run(
        work,
        "rclone",
        "--config=",
        "--retries=1",
        "--low-level-retries=1",
        "--ftp-host=localhost",
        f"--ftp-port={port_of(node)}",
        "--ftp-user=alice",
        "--ftp-pass=" + run(work, "rclone", "obscure", SECRET).strip(),
        f"--ftp-explicit-tls={is_secure}",
        *words,
    )


def lftp_uploads_lists_resumes_renames_and_deletes(work, is_secure):
    (work / "a").write_bytes(CONTENT[:1_000_000])
    lftp(work, is_secure, "put a")
    # Only a client that resumes leaves the first bytes as they were.
    (work / "a").write_bytes(bytes(1_000_000) + CONTENT[1_000_000:])
    (work / "b").write_bytes(bytes(500))
    assert lftp(work, is_secure, "put -c a; mv a b; get -c b; pget -n 4 b -o c; cls -1 -s --block-size=1").split() == [
        "3000017",
        "b",
    ]
    assert (work / "b").read_bytes() == bytes(500) + CONTENT[500:] and (work / "c").read_bytes() == CONTENT
    assert lftp(work, is_secure, "rm b; ls") == ""


def lftp_mirror_there_and_back_gives_an_equal_tree(work, is_secure):
    make_tree(work / "there")
    lftp(work, is_secure, "mirror -R --parallel=3 there tree; mirror --parallel=3 tree back")
    assert tree(work / "back") == tree(work / "there")
    assert "put " not in lftp(work, is_secure, "mirror -R --dry-run there tree")
    assert lftp(work, is_secure, "rm -r tree; ls") == ""


def rclone_uploads_lists_reads_from_an_offset_renames_and_deletes(work, is_secure):
    make_tree(work / "there")
    rclone(work, is_secure, "copy", "--create-empty-src-dirs", "there", ":ftp:tree")
    rclone(work, is_secure, "moveto", ":ftp:tree", ":ftp:moved")
    rclone(work, is_secure, "copy", "--create-empty-src-dirs", ":ftp:moved", "back")
    assert tree(work / "back") == tree(work / "there")
    rclone(work, is_secure, "moveto", ":ftp:moved/a/b/c/d/deep.txt", ":ftp:moved/a/up.txt")
    assert rclone(work, is_secure, "lsf", ":ftp:moved/a").split() == ["b/", "up.txt"]
    assert rclone(work, is_secure, "cat", "--offset=5", "--count=3", ":ftp:moved/a/up.txt") == "two"
    rclone(work, is_secure, "purge", ":ftp:moved")
    assert rclone(work, is_secure, "lsf", ":ftp:") == ""


def play(test, is_secure, work):
    global node
    program = test.__name__.split("_")[0]
    need(shutil.which(program), program)
    with Node("--shards", "2", *OPTIONS, *certificate) as node:
        node.token("alice")
        test(pathlib.Path(work), is_secure)


for test in [
    lftp_uploads_lists_resumes_renames_and_deletes,
    lftp_mirror_there_and_back_gives_an_equal_tree,
    rclone_uploads_lists_reads_from_an_offset_renames_and_deletes,
]:
    for is_secure in False, True:
        case(partial(play, test, is_secure), name=test.__name__.replace("_", " ") + ", with TLS" * is_secure)
with tempfile.TemporaryDirectory() as keys:
    certificate = make_certificate(binary(), keys)
    main()
