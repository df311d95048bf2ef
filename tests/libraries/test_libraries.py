"""The calls that users of each library make, on a real cluster: written, read back, interrupted."""

import io
import os
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import fsspec
import pytest

import kvstore
from kvstore.client.large_values.downloads import Content
from kvstore.cluster.large_values import PART_BYTES

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]

OLD = b"old and whole"


@pytest.fixture
def frame(db):
    pandas = pytest.importorskip("pandas")
    return pandas.DataFrame({"a": range(99), "b": [f"ä{n}" for n in range(99)]})


@pytest.mark.parametrize(
    ("kind", "name", "options"),
    [
        ("csv", "f.csv", {}),
        ("csv", "f.csv.gz", {}),
        ("csv", "f.csv", {"encoding": "utf-16"}),
        ("json", "f.json", {"lines": True, "orient": "records"}),
        ("parquet", "f.parquet", {}),
        ("feather", "f.feather", {}),
        ("pickle", "f.pickle.xz", {}),
    ],
)
def test_pandas_reads_what_it_wrote(frame, db, kind, name, options):
    import pandas as pd

    extra = {"index": False} if kind == "csv" else {}
    getattr(frame, f"to_{kind}")(f"kv://f/{name}", **options, **extra)
    found = getattr(pd, f"read_{kind}")(f"kv://f/{name}", **options)
    pd.testing.assert_frame_equal(found, frame)


def test_pandas_takes_the_cluster_as_an_option(frame, db, cluster, monkeypatch):
    import pandas as pd

    monkeypatch.delenv("KVSTORE_URL")
    options = {"cluster": cluster.url}
    frame.to_parquet("kv://f/options", storage_options=options)
    assert len(pd.read_parquet("kv://f/options", storage_options=options)) == len(frame)


def test_a_writer_of_pandas_or_pyarrow_that_fails_leaves_the_file(frame, db):
    import pyarrow as pa
    import pyarrow.parquet as pq

    files = fsspec.filesystem("kv")

    class Odd:
        def __str__(self):
            raise ConnectionError("the source is gone")

    def fail_in_csv():
        frame.assign(c=[*range(98), Odd()]).to_csv("kv://f/old", chunksize=9)

    def fail_in_parquet():
        table = pa.table({"a": range(9)})
        with pq.ParquetWriter("f/old", table.schema, filesystem=files) as writer:
            writer.write_table(table)
            raise ConnectionError

    def fail_in_arrow():
        table = pa.table({"a": range(9)})
        with files.open("f/old", "wb") as file, pa.ipc.new_file(file, table.schema) as writer:
            writer.write_table(table)
            raise ConnectionError

    for fail in (fail_in_csv, fail_in_parquet, fail_in_arrow):
        db.put("f/old", OLD)
        with pytest.raises(ConnectionError):
            fail()
        assert db.get("f/old") == OLD, fail


def test_a_cache_of_blocks_asks_for_each_block_once(db, tmp_path, monkeypatch):
    data = os.urandom(3 * PART_BYTES)
    db.put("f/blocks", data)
    options = {"cache_storage": str(tmp_path), "check_files": True}

    def read(at):
        with fsspec.open("blockcache::kv://f/blocks", blockcache=options) as file:
            file.seek(at)
            return file.read(10)

    assert read(PART_BYTES) == data[PART_BYTES:][:10]
    with monkeypatch.context() as patch:
        patch.delattr(Content, "read")  # what was read is on this machine
        assert read(PART_BYTES + 50) == data[PART_BYTES + 50 :][:10]
    db.put("f/blocks", data[::-1])
    assert read(7) == data[::-1][7:17]


def test_pyarrow_writes_a_dataset_again(db):
    import pyarrow as pa
    import pyarrow.dataset as ds

    files = fsspec.filesystem("kv")
    for rows in (90, 60):
        table = pa.table({"a": range(rows), "part": [n % 3 for n in range(rows)]})
        again = {"existing_data_behavior": "delete_matching", "partitioning": ["part"]}
        ds.write_dataset(table, "d", filesystem=files, format="parquet", **again)
        found = ds.dataset("d", filesystem=files, partitioning=["part"])
        assert found.count_rows() == rows
        assert found.to_table(filter=ds.field("part") == 1).num_rows == rows // 3


def test_duckdb_reads_each_file_that_it_wrote(db):
    duckdb = pytest.importorskip("duckdb")
    with duckdb.connect() as connection:
        connection.register_filesystem(fsspec.filesystem("kv"))
        for rows in (1_000, 500):
            connection.execute(f"copy (from range({rows})) to 'kv://f/n.parquet'")
            found = connection.execute("select count(*) from 'kv://f/n.parquet'").fetchall()
            assert found == [(rows,)]


def test_tensorboard_reads_the_events_that_it_appended(db):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter("kv://runs/events") as writer:
        for step in range(5):
            writer.add_scalar("loss", 1 / (step + 1), step)
    found = EventAccumulator("kv://runs/events").Reload().Scalars("loss")
    assert [event.step for event in found] == [*range(5)]


def test_polars_reads_and_writes_open_files(db):
    import polars as pl

    frame = pl.DataFrame({"a": [1, 2, 3]})
    for kind in ("parquet", "csv", "ipc"):
        with fsspec.open(f"kv://f/{kind}", "wb") as file:
            getattr(frame, f"write_{kind}")(file)
        with fsspec.open(f"kv://f/{kind}") as file:
            assert getattr(pl, f"read_{kind}")(file).equals(frame)


def test_datasets_notices_new_content(db, tmp_path):
    from datasets import Dataset, DownloadConfig, load_dataset, load_from_disk

    options = {"data_files": "kv://f/rows.csv", "cache_dir": str(tmp_path)}
    for rows in (3, 5):
        db.put("f/rows.csv", "\n".join(["a", *map(str, range(rows))]).encode())
        found = load_dataset("csv", download_config=DownloadConfig(), **options)
        assert found["train"].num_rows == rows
    Dataset.from_dict({"a": [1, 2]}).save_to_disk("kv://f/saved")
    assert load_from_disk("kv://f/saved")["a"][:] == [1, 2]


@pytest.mark.parametrize("shards", [None, (50, 50)])
def test_zarr_reads_what_it_wrote(db, shards):
    import numpy as np
    import zarr

    wanted = np.arange(10_000).reshape(100, 100)
    for factor in (1, 2):  # the second array replaces the first one
        array = zarr.create_array(
            "kv://z/a",
            shape=wanted.shape,
            chunks=(10, 10),
            shards=shards,
            dtype="i4",
            overwrite=True,
        )
        array[:] = wanted * factor
        found = zarr.open_array("kv://z/a", mode="r")
        assert (found[5:25, 7:99] == wanted[5:25, 7:99] * factor).all()
    group = zarr.open_group("kv://z/g", mode="w")
    group.create_group("inner").create_array("b", shape=(3,), dtype="f8")[:] = 1
    assert [*zarr.open_group("kv://z/g", mode="r")["inner"]] == ["b"]


def test_dask_writes_and_reads_parts(frame, db):
    import dask.bag
    import dask.dataframe as dd

    parts = dd.from_pandas(frame, npartitions=4)
    parts.to_parquet("kv://d/parquet")
    parts.to_csv("kv://d/csv/*.csv", index=False)
    assert len(dd.read_parquet("kv://d/parquet")) == len(dd.read_csv("kv://d/csv/*.csv")) == 99
    texts = dask.bag.from_sequence(["a", "b"], npartitions=2)
    texts.to_textfiles("kv://d/texts/*.txt", compute_kwargs={"scheduler": "threads"})
    assert dask.bag.read_text("kv://d/texts/*.txt").compute(scheduler="threads") == ["a", "b"]


def test_torch_saves_and_loads_a_file(db):
    import torch

    weights = torch.rand(1_000_000)
    with fsspec.open("kv://t/model.pt", "wb") as file:
        torch.save(weights, file)
    with suppress(ConnectionError), fsspec.open("kv://t/model.pt", "wb") as file:
        torch.save(weights, io.BytesIO())
        raise ConnectionError(file.write(b"half"))
    with fsspec.open("kv://t/model.pt") as file:
        assert torch.equal(torch.load(file), weights)


def test_times_and_numbers_of_numpy_and_pandas_are_taken_as_they_are_or_refused_by_name(db):
    np, pd = pytest.importorskip("numpy"), pytest.importorskip("pandas")
    for ttl in (np.int64(60), np.float32(60), np.timedelta64(60, "s"), pd.Timedelta("1min")):
        db.put("np:key", 1, ttl=ttl, timeout=np.int64(5))
        left = db.get_entry("np:key").expires_at - datetime.now(UTC)
        assert timedelta(seconds=30) < left < timedelta(seconds=90)
    assert db.incr("np:count", np.int64(5)) >= 5
    assert len(db.scan_page("np:", limit=np.int64(1)).keys) == 1
    db.put_many(pd.Series({"np:a": 1, "np:b": 2}))
    assert db.get_many(pd.Index(["np:a", "np:b"])) == {"np:a": 1, "np:b": 2}
    moments = [np.datetime64("2026-03-01T12:00", unit) for unit in ("ns", "us", "D")]
    for value in (*moments, *(np.timedelta64(5, unit) for unit in ("ns", "s", "Y"))):
        with pytest.raises(kvstore.BadRequest, match=r"is a (datetime|timedelta)64; use"):
            db.put("np:moment", {"at": [value]})
