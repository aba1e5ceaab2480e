"""Builds the Dockerfile with buildah, which needs no engine, and runs the image. That compiles the server again.

    ./dev pytest Tests/System/project/test_dockerfile.py -m soak -s

It pulls nothing. The two base images are stand-ins: a minimal Debian, and the same with this machine's Swift.
The images take about 12 GB in the temporary folder.
"""

import json
import os
import re
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest

from harness import TOP, until
from harness.ports import free_port
from harness.programs import running

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.needs("buildah", "debootstrap", "swift")]

#: What swift.org asks for on Debian 12. Its image has no more, so `./dev` must install the rest.
SWIFT_NEEDS = """binutils gcc git libcurl4-openssl-dev libedit-dev libicu-dev libncurses-dev libpython3-dev
    libsqlite3-dev libxml2-dev pkg-config tzdata uuid-dev ca-certificates""".split()
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Buildah:
    """Keeps its images in one folder, apart from those of the machine."""

    def __init__(self, folder):
        self.command = ["buildah", "--root", folder / "images", "--runroot", folder / "run"]
        self.environment = os.environ | {"BUILDAH_ISOLATION": "chroot"}

    def start(self, *arguments, **options):
        return running([*self.command, *arguments], env=self.environment, **options)

    def run(self, *arguments):
        with self.start(*arguments) as process:
            assert process.wait() == 0, f"buildah {arguments} failed; see above"

    def output(self, *arguments):
        """Returns None if the command fails."""
        with self.start(*arguments, stdout=subprocess.PIPE, text=True) as process:
            text = process.stdout.read()
            return text.strip() if process.wait() == 0 else None

    def build(self, *arguments):
        """Later builds reuse the layers of earlier ones, as in Docker."""
        self.run("bud", "--pull-never", "--layers", "--format", "docker", *arguments, TOP)


def make_base_images(buildah, folder):
    dockerfile = Path(TOP, "Dockerfile").read_text()
    swift_image, suite = re.search(r"^FROM (swift:\S+-(\w+))", dockerfile, re.M).groups()
    debian_image = re.search(r"^FROM (debian:\S+)", dockerfile, re.M)[1]
    subprocess.run([f"{TOP}/deploy/clean-root", suite, folder / "root"], check=True, stdout=subprocess.DEVNULL)
    buildah.run("from", "--name", "base", "scratch")
    buildah.run("add", "--quiet", "base", folder / "root", "/")
    buildah.run("config", "--env", f"PATH={PATH}", "base")
    buildah.run("commit", "--quiet", "base", debian_image)

    install = "apt-get update -qq && apt-get install -y -qq --no-install-recommends " + " ".join(SWIFT_NEEDS)
    buildah.run("run", "--env", "DEBIAN_FRONTEND=noninteractive", "base", "--", "sh", "-c", install)
    toolchain = Path(shutil.which("swift")).resolve().parents[1]
    buildah.run("add", "--quiet", "base", toolchain, "/usr")
    # pip must trust the same authorities as this machine, which may be behind a proxy.
    if authorities := ssl.get_default_verify_paths().cafile:
        buildah.run("add", "--quiet", "base", os.path.realpath(authorities), "/etc/authorities.pem")
        buildah.run("config", "--env", "PIP_CERT=/etc/authorities.pem", "base")
    buildah.run("commit", "--quiet", "--rm", "base", swift_image)


@pytest.fixture(scope="module")
def buildah(tmp_path_factory):
    folder = tmp_path_factory.mktemp("buildah")
    buildah = Buildah(folder)
    try:
        make_base_images(buildah, folder)
        yield buildah
    finally:
        buildah.output("rm", "--all")
        buildah.output("rmi", "--all", "--force")


def test_the_image_is_compiled_and_serves(buildah):
    buildah.build("--tag", "needletail")
    settings = json.loads(buildah.output("inspect", "--type", "image", "needletail"))["Docker"]["config"]
    buildah.run("from", "--pull-never", "--name", "node", "needletail")
    # The container shares this machine's network, so the node gets a free port on loopback.
    port = str(free_port())
    inside = ["run", "--env", f"NEEDLETAIL_LISTEN=127.0.0.1:{port}", "node", "--"]

    assert buildah.output(*inside, "id", "-u") == "10001"
    with buildah.start(*inside, *settings["Entrypoint"]):
        health_check = settings["Healthcheck"]["Test"][1:]
        until(lambda: buildah.output(*inside, *health_check) is not None, "the node is not healthy", pause=0.5)
        assert buildah.output(*inside, "needletail-cli", "-p", port, "set", "gate", "B44") == "OK"
        assert buildah.output(*inside, "needletail-cli", "-p", port, "get", "gate") == "B44"


def test_the_target_packages_has_all_files_of_a_release(buildah, tmp_path):
    buildah.build("--target", "packages", "--output", tmp_path)
    names = sorted(path.name for path in tmp_path.iterdir() if path.name != "SHA256SUMS")
    assert sorted(name.rpartition(".")[2] for name in names) == ["deb", "gz", "tgz", "whl"]
    checked = subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd=tmp_path, capture_output=True, text=True)
    assert sorted(checked.stdout.splitlines()) == [f"{name}: OK" for name in names]
