"""The manual's commands for copying a restored directory into a container."""

import re
import subprocess
from pathlib import Path

from tests.support.processes import ROOT


def packed(restored: Path, node: str) -> bytes:
    """Return one node's restored directory as a tar archive."""
    return subprocess.check_output(["tar", "-C", restored, "-c", node])


def unpacking(node: str) -> list[str]:
    """Return the command that docs/disaster-recovery.md runs in a container to install that
    archive."""
    page = (ROOT / "docs" / "disaster-recovery.md").read_text()
    (script,) = set(re.findall(r'-c "(tar -x .*)"', page))
    return ["sh", "-c", script.replace("$node", node)]
