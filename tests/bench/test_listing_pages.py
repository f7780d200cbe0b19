"""Tests for the performance page's sections on listings and prefix deletes."""

from bench.listing import AFTER_DELETES, DISTURBED, LARGE
from bench.pages import listing

ABOUT = {"about": {"options": {"keys": 5000}}, "baseline": {"version": "0.6.0"}}


def test_a_listing_shows_the_medians_of_each_store_but_no_baseline() -> None:
    def rounds(*values: float) -> list[dict[str, float]]:
        return [{"p50_ms": ms, "cpu_ms": 100 * ms, "p99_ms": 2 * ms} for ms in values]

    stores = {"shardkv": rounds(1, 2, 9), "baseline": rounds(30), "etcd": rounds(0.5)}
    rows = dict.fromkeys((LARGE, AFTER_DELETES, DISTURBED), stores)

    text = "\n".join(listing.listing({**ABOUT, "rows": rows}))

    assert "| shardkv | etcd |" in text
    assert "| 5,000 keys | 2.0 (200) | 0.5 (50.0) |" in text
    assert "| 4.0 | 1.0 |" in text


def test_a_prefix_delete_has_a_row_for_each_store() -> None:
    figures = {name: float(at) for at, name in enumerate(listing.DELETE_FIGURES)}

    stores = {"shardkv": figures, "baseline": figures}

    text = "\n".join(listing.range_delete({**ABOUT, "stores": stores}))

    assert text.endswith("| shardkv | 0.0 | 1.0 | 2.0 | 3.0 | 4.0 |\n")
