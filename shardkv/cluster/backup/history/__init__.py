"""Continuous backup: a *history* of points, any of which can be extracted as a backup.

- `segments.py` defines the files, and `targets.py` or `remote.py` stores them.
- `follower.py` runs `backup --follow`, and `series_writer.py` copies the logs for it.
- `catalog.py` lists the points and selects one, by a time that `times.py` has parsed.
- `replay.py` extracts and verifies points.
- `pruning.py` deletes old series.
"""
