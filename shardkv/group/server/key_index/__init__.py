"""The key index, which keeps the keys of frequently listed ranges in memory, in order.

`index.py` serves the lookups of one replica and follows its writes. `demand.py` decides which
ranges to index, `scan.py` reads their keys, and `pages.py` stores them. `budget.py` limits the
memory and the time that all indexes of a node use.
"""
