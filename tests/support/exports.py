"""Export files for tests: written row by row, or from a store by the product's own code."""

from pathlib import Path

from shardkv.cli.export_command import NAME, _NewFile
from shardkv.protocol.lists import ListEntry
from shardkv.transfer.formats.native import FilePart
from shardkv.transfer.formats.rows import ExportResult, as_flag
from shardkv.transfer.formats.writers import NativeWriter
from shardkv.transfer.import_export import export_rows
from shardkv.transfer.row_export import RowExporter


async def export_directory(store, prefix: bytes, directory: Path, **options) -> ExportResult:
    """Export a prefix as `shardkv export PREFIX DIRECTORY` does."""
    return await export_rows(store, prefix, _NewFile(directory), "shardkv", **options)


class ExportWriter:
    """Writes any rows to the export in a directory, including those that an export leaves out."""

    def __init__(self, directory: Path, prefix: bytes) -> None:
        self.path, self.rows = directory / NAME, 0
        self._directory, self._writer = directory, NativeWriter()
        self._lines = [self._writer.begin(prefix)]

    def __enter__(self) -> "ExportWriter":
        self._out = _NewFile(self._directory)
        return self

    def add(self, row: ListEntry, ttl: float | None = None) -> None:
        self._lines.append(self._writer.row(row.key, row.value, ttl, row.version))
        self.rows += 1

    def add_part(self, part: FilePart) -> None:
        self._lines.append(self._writer.file_part(part))
        self.rows += not part.at

    def __exit__(self, kind, *_) -> None:
        try:
            if kind is None:
                self._out.write(b"".join(self._lines) + self._writer.end(self.rows))
                self._out.finish()
        finally:
            self._out.discard()


def row_exporter(store) -> RowExporter:
    return RowExporter(store, as_flag, keep_ttl=True, values_only=False)
