"""The system calls that differ between Linux, macOS and Windows, each with its fallback.

No other module tests the platform, names a path under `/proc` or syncs a file by itself;
`tests/platforms/test_rules.py` enforces that. This package imports only the standard library, so
every layer can use it.

The client uses `support`, `clocks`, `sockets`, `files`, `descriptors` and `durability`, which
therefore load on Windows too. The other modules need Linux or macOS.

Python only has a call if the C library that it was built against had it, so conda's builds lack
`os.memfd_create` even on a current Linux. A sandbox or an old kernel may also reject a call that
Python has. Optional calls are therefore detected by their presence and by their errors.
"""
