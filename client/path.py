"""Add the directory that contains the client's packages to `sys.path`.

`shardkv_client.pth` normally does this at startup. If `.pth` files are not processed, as after `pip
install --target`, import this module first.
"""

import sys
from pathlib import Path

if (here := str(Path(__file__).parent)) not in sys.path:
    sys.path.append(here)
