"""The gRPC implementation of `labrpc.transport.Transport`.

Importing this package, and therefore `shardkv`, disables gRPC's fork support unless
`GRPC_ENABLE_FORK_SUPPORT` is already set. gRPC reads the variable when it is imported.

By default, gRPC stops its threads before a fork and restarts them afterward in both processes. That
fails with an open `grpc.aio` connection: some children crash even if they never use it, and a
`multiprocessing.Pool` can hang. With fork support disabled, a child only has to avoid the gRPC
library, and `tls.py` connects without it there.
"""

import os

TYPE_CHECKING = False  # `import shardkv` loads this module, and `typing` is slow to import.
if TYPE_CHECKING:
    from typing import Final

FORK_SUPPORT: Final = "GRPC_ENABLE_FORK_SUPPORT"

os.environ.setdefault(FORK_SUPPORT, "0")
