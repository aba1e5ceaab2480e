"""lintian checks the Debian package of deploy/package against Debian's policy.

./dev pytest Tests/System/outside/test_lintian.py -m manual -s
"""

import glob
import os
import re
import subprocess

import pytest

from harness import TOP
from harness.node import binary

pytestmark = [pytest.mark.manual, pytest.mark.needs("lintian", "dpkg-shlibdeps")]

KNOWN_TAGS = {
    "copyright-file-contains-full-apache-2-license",
    "copyright-file-contains-full-gpl-license",
    "recursive-privilege-change",
    "statically-linked-binary",
    "unstripped-binary-or-object",
}


def test_lintian(home):
    settings = {**os.environ, "ONLY_DEB": "1", "DPKG_DEB_COMPRESSOR_LEVEL": "0"}
    subprocess.run([TOP + "/deploy/package", home, os.path.dirname(binary())], env=settings, check=True)
    [package] = glob.glob(home + "/*.deb")
    command = ["lintian", "--tag-display-limit", "0", "--fail-on", "none", package]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    print("\n" + output)
    assert set(re.findall(r"^[EW]: needletail: (\S+)", output, re.M)) == KNOWN_TAGS
