"""A partitioned Parquet data set goes through the libraries for tables."""

import fsspec
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq

ROWS = [{"id": n, "name": f"row {n}", "part": "abc"[n % 3]} for n in range(3000)]


def by_id(rows):
    return sorted(rows, key=lambda row: row["id"])


def test_pandas_reads_what_it_has_written(fs, top, cluster):
    pd.DataFrame(ROWS).to_parquet(f"cairn://{top}/t", partition_cols=["part"])
    assert fs.ls(f"{top}/t", detail=False) == [f"{top}/t/part={part}" for part in "abc"]
    read = pd.read_parquet(f"cairn://{top}/t", storage_options={"cluster": cluster / "cluster.toml"})
    assert by_id(read.to_dict("records")) == ROWS

    pd.DataFrame(ROWS).to_csv(f"cairn://{top}/t.csv.gz", index=False)
    assert pd.read_csv(f"cairn://{top}/t.csv.gz").to_dict("records") == ROWS


def test_pyarrow_reads_what_it_has_written(fs, top):
    pq.write_to_dataset(pa.Table.from_pylist(ROWS), f"{top}/t", partition_cols=["part"], filesystem=fs)
    assert by_id(pq.read_table(f"{top}/t", filesystem=fs).to_pylist()) == ROWS
    assert by_id(pq.read_table(f"fsspec+cairn://{top}/t").to_pylist()) == ROWS


def test_polars_reads_what_it_has_written_through_pyarrow(fs, top):
    options = {"filesystem": fs, "partition_cols": ["part"]}
    pl.DataFrame(ROWS).write_parquet(f"{top}/t", use_pyarrow=True, pyarrow_options=options)
    assert fs.ls(f"{top}/t", detail=False) == [f"{top}/t/part={part}" for part in "abc"]
    read = pl.read_parquet(f"{top}/t", use_pyarrow=True, pyarrow_options={"filesystem": fs})
    assert by_id(read.to_dicts()) == ROWS

    # It opens a URL as one file.
    [file] = fs.find(f"{top}/t/part=b")
    assert pl.read_parquet(f"cairn://{file}", use_pyarrow=True)["id"].to_list() == list(range(1, 3000, 3))


def test_polars_uses_open_files_and_data_sets_of_pyarrow(fs, top):
    for (part,), rows in pl.DataFrame(ROWS).partition_by("part", as_dict=True, include_key=False).items():
        with fsspec.open(f"cairn://{top}/t/part={part}/0.parquet", "wb") as file:
            rows.write_parquet(file)
    scan = pl.scan_pyarrow_dataset(ds.dataset(f"{top}/t", filesystem=fs, partitioning="hive"))
    assert by_id(scan.collect().to_dicts()) == ROWS
    with fsspec.open(f"cairn://{top}/t/part=b/0.parquet") as file:
        assert pl.read_parquet(file)["id"].to_list() == list(range(1, 3000, 3))
