"""Delta Lake, DuckDB, Polars and pyarrow."""

import json
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import duckdb
import polars
import pyarrow
import pyarrow.fs
import pyarrow.parquet
import pytest
from deltalake import CommitProperties, DeltaTable, write_deltalake
from fsspec.implementations.arrow import ArrowFSWrapper
from harness import until

from proxy import Proxy
from sdk import setting

WRITERS = 4
APPENDS = setting("APPENDS", 25)
ROWS = 10


def storage_options(url, key):
    return {
        "aws_endpoint_url": url,
        "aws_access_key_id": key.id,
        "aws_secret_access_key": key.secret,
        "aws_region": "us-east-1",
        "aws_allow_http": "true",
    }


def arrow_filesystem(cluster):
    key = {"access_key": cluster.key.id, "secret_key": cluster.key.secret}
    return pyarrow.fs.S3FileSystem(**key, region="us-east-1", endpoint_override=cluster.url)


def sql(cluster, query):
    """Asks DuckDB. It reads through fsspec and pyarrow, since it would have to download its own S3 client."""
    config = {"autoinstall_known_extensions": False, "autoload_known_extensions": False}
    # Its threads share one Python file, and each seeks and reads without a lock. They get wrong bytes from a local file, too.
    config |= {"threads": 1, "async_threads": 0}
    with duckdb.connect(config=config) as database:
        database.register_filesystem(ArrowFSWrapper(arrow_filesystem(cluster)))
        return database.execute(query).fetchall()


def batch(number):
    return pyarrow.table({"batch": [number] * ROWS})


def append(uri, options, numbers):
    """Returns the batches that were committed, and the errors of the others."""
    done, errors = [], []
    for number in numbers:
        try:
            commit = CommitProperties(max_commit_retries=200)
            write_deltalake(
                uri, batch(number), mode="append", storage_options=options, commit_properties=commit
            )
            done.append(number)
        # It has many kinds of error, and the test shows them all.
        except Exception as error:  # noqa: BLE001
            errors.append(str(error))
    return done, errors


def added_files(bucket, version):
    actions = map(json.loads, bucket.get(f"table/_delta_log/{version:020}.json").splitlines())
    return frozenset(action["add"]["path"] for action in actions if "add" in action)


@pytest.mark.parametrize("kills", [0, 3])
def test_four_writers_append_to_one_delta_table(cluster, bucket, kills):
    uri, options = f"s3://{bucket.name}/table", storage_options(cluster.url, cluster.key)
    write_deltalake(uri, batch(-1), storage_options=options)
    victims = [cluster.start_gateway() for _ in range(kills)]
    with (
        Proxy([cluster.url, *(victim.url for victim in victims)]) as proxy,
        ProcessPoolExecutor(WRITERS, multiprocessing.get_context("spawn")) as pool,
    ):
        through = storage_options(proxy.url, cluster.key)
        writers = [
            pool.submit(append, uri, through, range(n, WRITERS * APPENDS, WRITERS)) for n in range(WRITERS)
        ]
        for n, victim in enumerate(victims, 1):
            version = n * WRITERS * APPENDS // (kills + 2)
            until(
                "commits", lambda v=version: bucket.listing(Prefix=f"table/_delta_log/{v:020}"), within=300
            )
            assert not all(writer.done() for writer in writers)
            victim.process.kill()
        results = [writer.result() for writer in writers]
    done, errors = ([item for result in results for item in result[n]] for n in (0, 1))
    table = DeltaTable(uri, storage_options=options)
    print(f"{len(done)} successes, {len(errors)} errors, version {table.version()}", *errors, sep="\n")
    files = table.file_uris()
    rows = dict(sql(cluster, f"SELECT batch, count(*) FROM read_parquet({files}) GROUP BY 1"))
    assert set(rows.values()) == {ROWS} and set(done) <= set(rows)
    # A writer whose gateway dies can be told of an error although its commit was made.
    # Or it repeats the put, takes its own commit for a rival's, and commits the same file again.
    commits = [added_files(bucket, version) for version in range(table.version() + 1)]
    repeated = len(commits) - len(set(commits))
    assert len(errors) + repeated <= WRITERS * kills and len(done) < len(set(commits)) == len(rows)
    assert polars.read_parquet(files, storage_options=options, credential_provider=None).height == ROWS * len(
        rows
    )


def test_duckdb_polars_and_pyarrow_read_each_others_files(cluster, bucket):
    count = 2_000_000
    total = count * (count - 1) // 2
    options = {"storage_options": storage_options(cluster.url, cluster.key), "credential_provider": None}
    arrow = arrow_filesystem(cluster)
    query = f"SELECT range AS n, hash(range) AS noise FROM range({count})"
    sql(cluster, f"COPY ({query}) TO 's3://{bucket.name}/duck/a.parquet'")
    frame = polars.read_parquet(f"s3://{bucket.name}/duck/**/*.parquet", **options)
    assert frame["n"].sum() == total
    frame.write_parquet(f"s3://{bucket.name}/polars.parquet", **options)
    table = pyarrow.parquet.read_table(f"{bucket.name}/polars.parquet", filesystem=arrow)
    pyarrow.parquet.write_to_dataset(table, f"{bucket.name}/arrow", filesystem=arrow)
    assert arrow.get_file_info(f"{bucket.name}/arrow").type == pyarrow.fs.FileType.Directory
    assert sql(cluster, f"SELECT sum(n) FROM 's3://{bucket.name}/arrow/*.parquet'") == [(total,)]
    arrow.delete_dir_contents(bucket.name)
    assert bucket.listing() == []
