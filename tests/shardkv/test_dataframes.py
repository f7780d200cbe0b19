"""Tests for `shardkv://` paths in data libraries. `make long-tools` installs the libraries."""

import os
from collections.abc import Iterator
from typing import Any

import pytest

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def options(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return {"path": os.fspath(tmp_path_factory.mktemp("frames") / "store")}


@pytest.fixture(scope="module")
def fs(options: dict[str, str]) -> Iterator[Any]:
    import fsspec

    fs = fsspec.filesystem("shardkv", **options)
    yield fs
    fs.close()


class Unprintable:
    def __str__(self) -> str:
        raise RuntimeError("half of the table is written")


@pytest.mark.parametrize("name", ["t.csv", "t.csv.gz"])
def test_pandas_writes_a_table_whole_or_not_at_all(
    fs: Any, options: dict[str, str], name: str
) -> None:
    import pandas

    path, table = f"shardkv://{name}", pandas.DataFrame({"n": range(1000)})

    table.to_csv(path, index=False, storage_options=options)
    with pytest.raises(RuntimeError):
        pandas.DataFrame({"n": [*range(200_000), Unprintable()]}).to_csv(
            path, storage_options=options, chunksize=1000
        )

    assert pandas.read_csv(path, storage_options=options).equals(table)
    table.to_parquet("shardkv://t.parquet", storage_options=options)
    assert pandas.read_parquet("shardkv://t.parquet", storage_options=options).equals(table)


def test_pyarrow_replaces_what_is_in_a_directory_and_no_other(fs: Any) -> None:
    import pyarrow
    from pyarrow import dataset, parquet

    table = pyarrow.table({"k": ["a", "b"], "v": [1, 2]})
    for number, directory in enumerate(("d/run1", "d/run[1]", "d/run[1]")):
        dataset.write_dataset(
            table, directory, format="parquet", filesystem=fs, partitioning=["k"],
            existing_data_behavior="delete_matching", basename_template=f"{number}-{{i}}",
        )  # fmt: skip

    assert fs.find("d") == ["d/run1/a/0-0", "d/run1/b/0-0", "d/run[1]/a/2-0", "d/run[1]/b/2-0"]
    old = dataset.dataset("d/run1", filesystem=fs, partitioning=["k"])
    assert old.to_table().num_rows == 2
    with (
        pytest.raises(RuntimeError),
        parquet.ParquetWriter("d/run1/a/0-0", table.schema, filesystem=fs) as writer,
    ):
        writer.write_table(table)
        raise RuntimeError
    assert old.to_table().num_rows == 2


def test_dask_overwrites_a_directory_and_no_other(fs: Any, options: dict[str, str]) -> None:
    import pandas
    from dask import dataframe

    table = dataframe.from_pandas(pandas.DataFrame({"n": range(100)}), npartitions=3)
    for name in ("run1", "run[1]", "run[1]"):
        table.to_parquet(f"shardkv://dask/{name}", storage_options=options, overwrite=True)

    assert len(fs.find("dask/run[1]")) == len(fs.find("dask/run1"))
    read = dataframe.read_parquet("shardkv://dask/run1", storage_options=options)
    assert read.n.sum().compute() == 4950


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_zarr_keeps_an_array(options: dict[str, str]) -> None:
    import zarr

    path, how = "shardkv://array", {"storage_options": options}
    array = zarr.create_array(path, shape=(20, 20), chunks=(10, 10), dtype="i4", **how)
    array[5:15, 5:15] = 7

    assert zarr.open_array(path, mode="r", **how)[:].sum() == 700
