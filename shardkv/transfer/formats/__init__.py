"""Readers and writers of the files that imports and exports use. They never contact a store.

- `source.py` opens a file, detects its format, validates it and yields its rows.
- `encoding.py`, `csv_reader.py` and `json_reader.py` parse CSV, JSON Lines and JSON.
- `writers.py` produces every format, and `csv_escapes.py` keeps formulas out of CSV.
- `native.py` defines the checksummed format that `shardkv export` writes by default.
- `omissions.py` recognizes the rows that are left out.

`shardkv/transfer/import_export.py` moves the rows to and from a store.
"""
