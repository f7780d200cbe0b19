"""The Raft algorithm as a deterministic state machine that performs no I/O.

Messages and the current time go in, and a `Ready` comes out. Start reading at `raft.py`.
"""
