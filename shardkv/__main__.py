"""Entry point for `python -m shardkv`."""

from shardkv.cli import main

main()
