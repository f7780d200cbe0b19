"""Structured logging, one line per event, to a rotated file or to standard error.

A line is either `2026-01-31T12:00:00.123Z INFO shardkv.node event text key=value ...` or a JSON
object with the same fields. Control characters are escaped, so a key, value or user name cannot
forge a log line or send commands to a terminal. Pass user-supplied bytes through
`shardkv.util.text.shown`, which also truncates them.

Logging never waits for the line to be written (`log_writer.py`). Call `flush` before any exit that
bypasses Python's shutdown, such as `os._exit`.
"""

import json
import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shardkv.node.auth.audit import format_audit_line
from shardkv.process.event_file import time_text
from shardkv.process.log_writer import FLUSH_SECONDS, DescriptorSink, FileSink, LogWriter, Sink
from shardkv.util.text import shown

LINE_CHARACTERS_MAX: Final = 8192
TRACE_CHARACTERS_MAX: Final = 16384
STANDARD_ERROR: Final = 2
_STANDARD_FIELDS: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}


def extra_fields(record: logging.LogRecord) -> Mapping[str, object]:
    """Return the fields that the caller passed as `extra=`."""
    return {key: value for key, value in vars(record).items() if key not in _STANDARD_FIELDS}


class TextFormatter(logging.Formatter):
    """A formatter for `time LEVEL logger message key=value ...`, with any traceback escaped."""

    def format(self, record: logging.LogRecord) -> str:
        parts = [
            time_text(record.created),
            record.levelname,
            record.name,
            shown(record.getMessage(), LINE_CHARACTERS_MAX),
            *(f"{key}={_format_value(value)}" for key, value in extra_fields(record).items()),
        ]
        if record.exc_info:
            trace = self.formatException(record.exc_info)
            parts.append(f'trace="{shown(trace, TRACE_CHARACTERS_MAX)}"')
        return " ".join(parts)


class JsonFormatter(logging.Formatter):
    """A formatter for JSON lines with time, level, logger, message, extra fields and `trace`."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": time_text(record.created),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": shown(record.getMessage(), LINE_CHARACTERS_MAX),
        }
        for key, value in extra_fields(record).items():
            plain = isinstance(value, int | float | bool | None)
            line[key] = value if plain else _escape(value)
        if record.exc_info:
            line["trace"] = shown(self.formatException(record.exc_info), TRACE_CHARACTERS_MAX)
        return json.dumps(line, ensure_ascii=True)


def _escape(value: object) -> str:
    return shown(value if isinstance(value, bytes) else str(value))


def _format_value(value: object) -> str:
    text = _escape(value)
    return f'"{text}"' if text == "" or " " in text or "=" in text or '"' in text else text


class BackgroundHandler(logging.Handler):
    """A handler that formats each record immediately and writes it from another thread."""

    def __init__(self, sink: Sink, form: str) -> None:
        super().__init__()
        self.setFormatter(JsonFormatter() if form == "json" else TextFormatter())
        self.writer = LogWriter(sink, self._dropped_lines_notice)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.writer.put(self._encode_record(record))
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        """Wait up to `FLUSH_SECONDS` for all lines to be written."""
        self.writer.flush()

    def close(self) -> None:
        self.writer.close()
        super().close()

    def _encode_record(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(errors="backslashreplace")

    def _dropped_lines_notice(self, lines: int) -> bytes:
        text = "log lines were dropped because the destination was too slow or a write failed"
        record = logging.LogRecord(__name__, logging.WARNING, __file__, 0, text, (), None)
        record.lines = lines
        return self._encode_record(record)


def to_file(path: Path, *, level: str, form: str, bytes_max: int, files: int) -> None:
    """Send every log line of this process to `path`, rotated as `path.1`, `path.2`, ...

    Raises:
        OSError: the file cannot be opened.
    """
    sink = FileSink(path, bytes_max=bytes_max, files=files)
    sink.open()
    _install(sink, level=level, form=form)


def to_stream(*, level: str = "warning", form: str = "text") -> None:
    """Send every log line of this process to standard error."""
    _install(DescriptorSink(STANDARD_ERROR), level=level, form=form)


def audit_writer(path: Path, *, bytes_max: int, files: int) -> LogWriter:
    """Return a writer for a node's audit log, rotated like its log and readable only by its owner.

    The node still starts if the file cannot be created, for example on a full disk.
    """

    def lost(lines: int) -> bytes:
        why = "audit lines were dropped because the disk was too slow or a write failed"
        return format_audit_line(time_text(time.time()), "lost", None, why, lines)

    return LogWriter(FileSink(path, bytes_max=bytes_max, files=files, mode=0o600), lost)


def flush(seconds: float = FLUSH_SECONDS) -> None:
    """Wait up to `seconds` for all queued lines to be written."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, BackgroundHandler):
            handler.writer.flush(seconds)


def _install(sink: Sink, *, level: str, form: str) -> None:
    handler = BackgroundHandler(sink, form)
    root = logging.getLogger()
    for old in list(root.handlers):
        root.removeHandler(old)
        old.close()
    root.addHandler(handler)
    root.setLevel(level.upper())
    logging.raiseExceptions = False  # a full log disk must not print tracebacks
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    logging.captureWarnings(True)
