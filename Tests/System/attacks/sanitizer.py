"""The node under AddressSanitizer."""

import os
import subprocess

from harness import TOP
from harness.node import binary

FOLDER = ".build/sanitize-address"


def sanitized_binary():
    """Builds it, unless NEEDLETAIL_BINARY names such a build."""
    if os.environ.get("NEEDLETAIL_BINARY"):
        return binary()
    build = ["swift", "build", "--sanitize=address", "--scratch-path", FOLDER, "--product", "needletail"]
    subprocess.run(build, cwd=TOP, check=True)
    return f"{TOP}/{FOLDER}/debug/needletail"
