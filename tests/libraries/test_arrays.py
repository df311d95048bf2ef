"""NumPy arrays are values: alone, in fields, and in everything that takes ``type=``."""

import subprocess
import sys
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, TypedDict

import msgspec
import pytest

import kvstore
from kvstore import recipes
from kvstore.values.codec import pack_value, pack_values, unpack_value
from kvstore.values.json import dump_json, load_json
from tests.support.calls import calls_in

pytestmark = pytest.mark.libraries


@pytest.fixture
def np():
    pytest.importorskip("numpy.typing")
    return sys.modules["numpy"]


@pytest.fixture
def db():
    with kvstore.open(":memory:") as client:
        yield client


def assert_copy(copy, array):
    np = sys.modules["numpy"]
    assert type(copy) is np.ndarray
    assert (copy.dtype, copy.shape) == (array.dtype, array.shape)
    assert repr(copy.tolist()) == repr(array.tolist())
    assert copy.flags.writeable


def record_classes(kind):
    """Return a class of each library, with the field ``vector``."""
    import attrs
    import pydantic

    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    fields = [("vector", kind)]
    return [
        make_dataclass("Plain", fields),
        attrs.make_class("Attrs", {"vector": attrs.field(type=kind)}),
        msgspec.defstruct("Struct", fields),
        pydantic.create_model("Model", __config__=config, vector=(kind, ...)),
        pydantic.dataclasses.dataclass(make_dataclass("Checked", fields), config=config),
    ]


def test_an_array_of_numbers_is_not_decoded_when_it_is_packed(np):
    vector = np.ones(384, "float32")
    assert calls_in(lambda: pack_values([vector, vector]))["Decoder.decode"] == 0
    assert calls_in(lambda: pack_value(vector))["Decoder.decode"] == 0
    assert calls_in(lambda: pack_value([vector]))["Decoder.decode"] == 1


def test_an_array_whose_fields_are_nested_too_deeply_is_refused(np):
    dtype = np.dtype("u1")
    for _ in range(70):
        dtype = np.dtype([("inner", dtype)])
    with pytest.raises(kvstore.BadRequest, match="nested deeper"):
        pack_values([np.zeros(1, dtype)])


def test_the_stored_form_stays_as_it_is(np, db):
    """These bytes are a data format, which all later releases must read."""
    fields = [("id", ">u2"), ("at", "<M8[D]"), ("box", [("xy", "i1", (2,))])]
    forms = {
        b"\x83\xa5dtype\xa3<i2\xa5shape\x92\x02\x02\xa4data\xc4\x08\x01\0\x02\0\x03\0\x04\0": (
            np.array([[1, 2], [3, 4]], "<i2", order="F")
        ),
        b"\x83\xa5dtype\x93\x92\xa2id\xa3>u2\x92\xa2at\xa6<M8[D]\x92\xa3box\x91\x93\xa2xy\xa3|i1"
        b"\x91\x02\xa5shape\x90\xa4data\xc4\x0c\0\x07\x01\0\0\0\0\0\0\0\x02\x03": (
            np.array((7, "1970-01-02", ([2, 3],)), fields)
        ),
    }
    for packed, array in forms.items():
        assert pack_value(array) == packed
        db.put("key", unpack_value(packed))
        assert_copy(db.get("key", type=np.ndarray), array)


def test_json_shows_the_map_and_can_store_it(np, db):
    text = b'{"dtype":"<f4","shape":[2],"data":{"$bytes":"AACAPwAAAEA="}}'
    db.put("key", np.array([1, 2], "<f4"))
    assert dump_json(db.get("key")) == text
    db.put("key", load_json(text))
    assert db.get("key", type=np.ndarray).tolist() == [1, 2]


def test_arrays_come_back_equal(np, db, tmp_path):
    grid = np.arange(24).reshape(2, 3, 4)
    np.save(tmp_path / "grid.npy", grid)
    numbers = ["?", "i1", "u1", ">i2", "u4", "i8", "f2", ">f4", "f8", "c8", "c16"]
    dtypes = [*numbers, "S3", "U3", ">U2", "M8[ns]", "M8[15m]", "m8[s]"]
    arrays = [
        *(grid.astype(dtype) for dtype in dtypes),
        grid.T,
        grid[::-1, ::2, 1],
        np.broadcast_to(7, (2, 2)),
        np.load(tmp_path / "grid.npy", mmap_mode="r")[1],
        np.array(1.5),
        np.empty((0, 3)),
        np.array([np.nan, -0.0, np.inf]),
        np.array(["NaT"], "M8[s]"),
        np.ones(2, np.dtype([("flag", "?"), ("größe", "f8")], align=True)),
        np.zeros(1_048_500, "u1"),
    ]
    db.put_many({str(at): array for at, array in enumerate(arrays)})
    for at, array in enumerate(arrays):
        assert_copy(db.get(str(at), type=np.ndarray), array)


def test_a_view_of_some_fields_does_not_store_the_others(np, db):
    people = np.array([(1, b"secret", 2)], [("id", "u1"), ("password", "S6"), ("age", "u1")])
    db.put("key", people[["id", "age"]])
    assert db.get("key")["data"] == b"\1\0\0\0\0\0\0\2"
    assert_copy(db.get("key", type=np.ndarray), people[["id", "age"]])


def test_arrays_that_would_not_come_back_are_refused(np, db):
    record = make_dataclass("Record", [("vector", np.ndarray)])
    refused = [
        (np.array([{}]), "an array of objects"),
        (np.zeros(1, [("any", "O")]), "an array of objects"),
        (np.array(["text"], "T"), "an array of objects"),
        (np.ma.array([1, 2], mask=[0, 1]), "a masked array"),
        (np.rec.array([(1, 2)]), "a recarray; use numpy.asarray"),
        (np.zeros(1, [(("title", "a"), "i1")]), "not a portable dtype"),
        (np.zeros(1, "i1,i1")[["f1", "f0"]], "not a portable dtype"),
        (np.zeros(2**20 + 100, "u1"), r"1,048,676 bytes.*numpy\.save.*kv://"),
    ]
    if np.dtype(np.longdouble).itemsize > 8:
        refused.append((np.zeros(1, np.longdouble), "not a portable dtype"))
    for array, message in refused:
        with pytest.raises(kvstore.BadRequest, match=f"value is .*{message}"):
            db.put("key", array)
        with pytest.raises(kvstore.BadRequest, match=rf"value\['vector'\] is .*{message}"):
            db.put_many({"key": record(array)})
    with pytest.raises(kvstore.ValueTooLarge, match=r"numpy\.save"):
        db.put("key", np.zeros(2**20, "u1"))
    assert db.get("key") is None


@pytest.mark.parametrize(
    "change",
    [
        {"dtype": "|O"},
        {"dtype": [["a", "|O"]]},
        {"dtype": "f8"},
        {"dtype": [], "data": b""},
        {"dtype": [7]},
        {"shape": [-1]},
        {"shape": [2]},
        {"shape": [1] * 65},
        {"shape": [0, 2**63], "data": b""},
        {"data": "12345678"},
        {"mask": b"\1"},
    ],
    ids=str,
)
def test_a_map_that_is_not_an_array_is_refused(np, db, change):
    db.put("key", {"dtype": "<f8", "shape": [1], "data": bytes(8)} | change)
    with pytest.raises(kvstore.WrongType):
        db.get("key", type=np.ndarray)


def test_a_long_shape_is_refused_before_its_size_is_computed(np, db):
    db.put("key", {"dtype": "<f4", "shape": [2**63 - 1] * 1_000, "data": b""})
    with pytest.raises(kvstore.WrongType, match="Expected a shape"):
        db.get("key", type=np.ndarray)


def test_fields_of_every_library(np, db):
    vector = np.array([[1, np.nan]], "f4")
    exact = np.typing.NDArray[np.float32]
    for kind in (np.ndarray, np.typing.NDArray, exact, exact | None, np.ndarray | list[int]):
        for cls in record_classes(kind):
            db.put("key", cls(vector=vector))
            assert_copy(db.get("key", type=cls).vector, vector)
            outer = make_dataclass("Outer", [("items", list[cls])])
            db.put("key", outer([cls(vector=vector)]))
            assert_copy(db.get("key", type=outer).items[0].vector, vector)


def test_arrays_in_containers(np, db):
    vector = np.arange(3)
    plain, _, _, model, _ = record_classes(np.ndarray)
    db.put("key", {"vector": vector})
    for kind in (dict[str, np.ndarray], TypedDict("Row", {"vector": np.ndarray})):
        assert_copy(db.get("key", type=kind)["vector"], vector)
    db.put("key", (model(vector=vector), plain(vector), vector))
    first, second, third = db.get("key", type=tuple[model, plain, np.ndarray])
    for copy in (first.vector, second.vector, third):
        assert_copy(copy, vector)


def test_the_annotation_must_describe_the_array(np, db):
    arrays = np.typing.NDArray
    db.put("key", np.zeros(2, ">f8"))
    for scalar in (np.float64, np.floating[Any], np.float32 | np.float64, Any):
        assert db.get("key", type=arrays[scalar]).dtype == ">f8"
    with pytest.raises(kvstore.WrongType, match="an array of float32, got one of >f8"):
        db.get("key", type=arrays[np.float32])
    for kind, value, message in [
        (arrays[np.float32], np.zeros(2), "an array of float32"),
        (arrays, [1, 2], "Expected a NumPy array"),
        (Any, np.zeros(1), "ndarray would come back as dict"),
        (np.ndarray | dict[str, Any], np.zeros(1), "ambiguous"),
    ]:
        with pytest.raises(kvstore.WrongType, match=message):
            db.put("key", make_dataclass("Record", [("vector", kind)])(value))


def test_hooks_get_arrays_and_must_not_change_them(np, db):
    import pydantic

    class Converting(pydantic.BaseModel, arbitrary_types_allowed=True):
        vector: Annotated[np.ndarray, pydantic.BeforeValidator(np.asarray)]

    class Doubling(pydantic.BaseModel, arbitrary_types_allowed=True):
        vector: Annotated[np.ndarray, pydantic.AfterValidator(lambda vector: 2 * vector)]

    class Keeping(Doubling):
        __keep_stored__ = ("vector",)

    @dataclass
    class Filling:
        vector: np.ndarray | None

        def __post_init__(self):
            self.vector = np.ones(2) if self.vector is None else self.vector

    db.put("key", Converting(vector=[1, 2]))
    for cls in (Converting, Keeping, Filling):
        assert db.get("key", type=cls).vector.tolist() == [1, 2]
    with pytest.raises(kvstore.WrongType, match="a hook of Doubling changes"):
        db.get("key", type=Doubling)
    db.put("key", {"vector": None})
    with pytest.raises(kvstore.WrongType, match="a hook of Filling changes"):
        db.get("key", type=Filling)


def test_a_model_keeps_its_own_encoding(np, db):
    import pydantic

    to_list = pydantic.PlainSerializer(lambda vector: vector.tolist())

    class Listed(pydantic.BaseModel, arbitrary_types_allowed=True):
        vector: Annotated[np.ndarray, pydantic.BeforeValidator(np.asarray), to_list]

    db.put("key", Listed(vector=[1, 2]))
    assert db.get("key") == {"vector": [1, 2]}
    assert db.get("key", type=Listed).vector.tolist() == [1, 2]


def test_unknown_fields_beside_arrays_are_kept(np, db):
    for cls in record_classes(np.ndarray):
        db.put("key", [{"vector": np.full(2, at), "label": np.full(1, at)} for at in range(2)])
        db.update("key", lambda items: items[::-1], type=list[cls])
        items = db.get("key", type=list[dict[str, np.ndarray]])
        assert [item["label"].tolist() for item in items] == [[1], [0]]


def test_updates_transactions_mappings_and_queues(np, db):
    db.put("key", np.zeros(2))
    db.update("key", lambda vector: vector + 1, type=np.ndarray)

    def add(tx):
        vector = tx.get("key", type=np.ndarray)
        vector += 1
        tx.put("key", vector)
        return tx.get("key", type=np.ndarray)

    twos = db.transact(add)
    assert twos.tolist() == [2, 2]
    vectors = db.mapping("vector:", type=np.ndarray)
    vectors["a"] = twos
    assert_copy(vectors.setdefault("a", np.zeros(2)), twos)
    assert_copy(vectors.setdefault("b", twos), twos)
    assert_copy(vectors.pop("b", np.zeros(2)), twos)
    assert_copy(dict(db.scan("vector:", type=np.ndarray))["vector:a"], twos)
    jobs = recipes.queue(db, "vectors", type=np.ndarray)
    jobs.put(twos)
    with jobs.take() as job:
        assert_copy(job.value, twos)


def test_cached_results(np, db, caplog):
    vector = np.array([1, np.nan], "f4")
    record = make_dataclass("Record", [("vector", np.ndarray), ("norm", float)])

    def from_cache(name, result, kind):
        function = recipes.cached(db, ttl=600, name=name, type=kind)([result].pop)
        function()
        return function()  # a second run would raise

    assert_copy(from_cache("alone", vector, np.ndarray), vector)
    copy = from_cache("field", record(vector, np.float32(1)), record)
    assert_copy(copy.vector, vector)
    assert type(copy.norm) is np.float32
    with pytest.raises(IndexError):  # without a type, the result would be a dict
        from_cache("untyped", vector, None)
    assert "give the function an exact return annotation" in caplog.text


def test_numpy_is_not_imported_by_other_values():
    program = (
        "import sys, dataclasses, datetime, kvstore\n"
        "Row = dataclasses.make_dataclass('Row', [('day', datetime.date)])\n"
        "with kvstore.open(':memory:') as db:\n"
        "    db.put('key', Row(datetime.date.today()))\n"
        "    db.get('key', type=Row)\n"
        "assert 'numpy' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
