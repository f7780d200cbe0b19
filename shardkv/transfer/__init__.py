"""Import and export: moves rows between a store and a file.

Start with `import_export.py`. `formats/` reads and writes the files.
"""
