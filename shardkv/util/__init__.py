"""Small helpers that know nothing about the store: concurrency, text, files and imports."""
