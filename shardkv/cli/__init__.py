"""The `shardkv` command-line interface. Each command is imported only when it is invoked.

`COMMANDS` and `CTL_COMMANDS` in `main.py` map commands to their modules. The commands share option
parsing (`options.py`), cluster discovery (`request.py`, `connection.py`), output handling
(`output.py`) and error reporting (`failures.py`).
"""

import sys

from labrpc.system.support import IS_CLIENT_ONLY, needs_wsl

if IS_CLIENT_ONLY:  # The modules below cannot even be imported there.
    sys.exit(needs_wsl("the shardkv command"))

from shardkv.cli.main import main

__all__ = ["main"]
