"""Finds and repairs damage that other programs do to the files of an open database."""
