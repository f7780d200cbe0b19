"""Output of `labs run`: one line per run, like the official tester, and a progress bar."""

from typing import Final, TextIO

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from labs.cli.session import RunResult

PRINTED_LINES_MAX: Final = 20
"""The number of output lines shown for a failed run, unless `--traceback` is given."""
HEAD: Final = (
    f"{'':6} {'ed.':4} {'part':4} {'test':44} {'sim s':>8} {'real s':>7} {'peers':>5} "
    f"{'RPCs':>7} {'bytes':>10} {'ops':>6}"
)


def line(ran: RunResult) -> str:
    """Format the result and statistics of a run in the columns of `HEAD`."""
    test, figures = ran.test, ran.figures
    if not ran.passed:
        verdict = "FAILED"
    elif ran.skipped:
        verdict = "skip"
    else:
        verdict = "ok"
    name = test.official.name
    if figures is None:
        numbers = f"{'-':>8} {ran.seconds:7.1f} {'-':>5} {'-':>7} {'-':>10} {'-':>6}"
    else:
        numbers = (
            f"{figures.seconds:8.1f} {ran.seconds:7.1f} {figures.peers:5} {figures.rpcs:7} "
            f"{figures.bytes:10} {figures.operations:6}"
        )
    return f"{verdict:6} {test.edition:4} {test.part:4} {name:44} {numbers}"


class ProgressPrinter:
    """Prints a line after each run, and a progress bar if the output is a terminal.

    Args:
        tracebacks: Whether to show the full traceback of a failure.
    """

    def __init__(self, out: TextIO, *, tracebacks: bool = False) -> None:
        self.runs: list[RunResult] = []
        self._tracebacks = tracebacks
        self._console = Console(file=out, highlight=False, markup=False, soft_wrap=True)
        self._progress: Progress | None = None
        self._count = 0
        if out.isatty():
            self._progress = Progress(
                BarColumn(),
                MofNCompleteColumn(),
                TextColumn("{task.fields[failed]} failed"),
                TimeElapsedColumn(),
                console=self._console,
                transient=True,
                redirect_stdout=False,
                redirect_stderr=False,
            )
            self._bar = self._progress.add_task("runs", total=None, failed=0)

    def __enter__(self) -> "ProgressPrinter":
        if self._progress is not None:
            self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()

    @property
    def failed(self) -> list[RunResult]:
        return [ran for ran in self.runs if not ran.passed]

    def expect(self, count: int) -> None:
        if self._count == 0:
            self._write(HEAD)
        self._count = count
        if self._progress is not None:
            self._progress.update(self._bar, total=count)

    def ran(self, ran: RunResult) -> None:
        self.runs.append(ran)
        self._write(line(ran))
        if not ran.passed:
            details = [*ran.found, *self._rest(ran)]
            for text in [*details, *self._printed(ran)]:
                self._write(f"       {text}")
            if ran.figures is not None:
                self._write(f"       seed: {ran.figures.seed}")
            self._write(f"       replay: {ran.replay}")
        if ran.page:
            self._write(f"       page: {ran.page}")
        if self._progress is not None:
            self._progress.update(self._bar, advance=1, failed=len(self.failed))

    def _rest(self, ran: RunResult) -> list[str]:
        """Return the lines of a failure that its finding does not already include."""
        if self._tracebacks:
            return ran.traceback.splitlines()
        lines = ran.message.splitlines()
        return lines[1:] if ran.found else lines

    def _printed(self, ran: RunResult) -> list[str]:
        lines = ran.output.splitlines()
        cut = 0 if self._tracebacks else max(0, len(lines) - PRINTED_LINES_MAX)
        before = (
            [
                f"printed: (last {PRINTED_LINES_MAX} of {len(lines)} lines; use --traceback to see "
                "all)"
            ]
            if cut
            else []
        )
        return [*before, *(f"printed: {text}" for text in lines[cut:])]

    def _write(self, text: str) -> None:
        self._console.print(text, end="\n")
