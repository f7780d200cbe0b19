"""Rendering of a recorded run as one self-contained HTML file that works offline.

The script and the stylesheet are built from web/src/picture (`make web`) and stored next to this
module. The record is embedded as JSON.
"""

import json
from collections.abc import Mapping
from functools import cache
from html import escape
from importlib.resources import files
from typing import Any, Final

_POLICY: Final = (
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; img-src data:"
)
_PAGE: Final = """\
<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<title>{title}</title>
<style>{style}</style>
</head>
<body>
<noscript>This page requires JavaScript to display the run.</noscript>
<main id="picture"></main>
<script type="application/json" id="record">{record}</script>
<script type="module">{script}</script>
</body>
</html>
"""


def render_page(document: Mapping[str, Any]) -> str:
    """Return the HTML page for a record.

    Args:
        document: The result of `Recorder.document`.
    """
    record = json.dumps(document, separators=(",", ":"), ensure_ascii=False)
    return _PAGE.format(
        policy=_POLICY,
        title=escape(document["about"]["title"]),
        style=_read_asset("picture.css"),
        script=_read_asset("picture.js").replace("</script", "<\\/script"),
        record=record.replace("<", "\\u003c"),  # otherwise a command could close the script element
    )


@cache
def _read_asset(name: str) -> str:
    return files("simulator.page").joinpath("static", name).read_text(encoding="utf-8")
