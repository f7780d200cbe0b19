"""Small helpers that know nothing about the store: backoff, text, files and imports."""
