"""Re-exports `TlsFiles`, a client's TLS certificates (see `docs/security.md`)."""

from shardkv.settings.tls import TlsFiles

__all__ = ["TlsFiles"]
