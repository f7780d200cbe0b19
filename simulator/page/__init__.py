"""Visualization of a run: `record.py` records the events and `page.py` renders them as HTML."""
