"""Node settings and TLS certificates: sources, parsing and validation."""
