"""Everything that knows an old data directory or the previous release.

The rest of the product knows only the current forms. The exception is the state machine, because
logs are never converted.
"""
