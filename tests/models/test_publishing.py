"""What is published is what was meant."""

import json
import os
import re

import pytest

from kvstore.errors import BadRequest, CorruptValue
from kvstore.models.checks import parse_checks
from kvstore.models.parts import PART_BYTES_MAX
from kvstore.models.snapshot import COPY_BYTES_MAX
from kvstore.security.certificates import create_authority
from tests.support.model_files import content, safetensors
from tests.support.model_services import files_of

WHOLE = safetensors(w=bytes(1_000))
POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1000\n"
INDEX = json.dumps({"weight_map": {"w": "one.safetensors", "v": "two.safetensors"}}).encode()
CHECK = '{"prompt": "2 + 2 =", "answer": "4"}'


def folder_with(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def names(models, number):
    return sorted(file.name for file in models.files("m", number))


@pytest.mark.parametrize("name", ["a-read", "b-being-read", "c.pt"])
@pytest.mark.parametrize("growth", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (-1, 1))])
@pytest.mark.long
def test_weights_that_are_saved_again_meanwhile_are_refused(models, db, tmp_path, name, growth):
    large = b"".join(bytes([n]) * PART_BYTES_MAX for n in range(4))
    out = folder_with(tmp_path / "out", {"a-read": b"\0a", "b-being-read": large, "c.pt": b"34"})
    os.utime(out / name, (1, 1))
    size = (out / name).stat().st_size

    def save_again(done, _):
        if done == 2:  # the window is full, so this is within the large file
            (out / name).write_bytes(b"x" * (size + growth))

    with pytest.raises(BadRequest, match=f"'{name}' changed while it was published"):
        models.publish("m", out, progress=save_again, check=False)
    assert models.revisions("m") == list(db.scan("model-files:")) == []


def test_logs_and_heartbeats_are_published_as_they_were_at_the_start(models, tmp_path, caplog):
    growing = {
        "a.log": b"1\n",
        "empty": b"",
        "log.txt": "Größe: 1\n".encode("latin-1"),
        "metrics.csv": "step,loss\n".encode("utf-16"),
        "runs/events.out.tfevents.17.gpu1": b"\x18\0\0",
        "stdout": "\x1b[1m██\r".encode() * (COPY_BYTES_MAX // 10),
    }
    rewritten = {"alive": b"1700", "status.json": b'{"step": 1}'}
    files = {**growing, **rewritten, "model.safetensors": WHOLE, "trainer.pid": b"7"}
    out = folder_with(tmp_path / "out", files)
    reported = []

    def go_on_training(done, total):
        reported.append((done, total))
        for name in growing:
            with (out / name).open("ab") as file:
                file.write(b"more")
        folder_with(out, dict.fromkeys(rewritten, b"{"))
        (out / "trainer.pid").unlink(missing_ok=True)

    revision = models.publish("m", out, progress=go_on_training)
    assert content(models.download("m", 1)) == files
    assert reported[-1] == (revision.size, revision.size)
    for name in [*growing, *rewritten]:
        assert f"{name!r} changed during the upload" in caplog.text


@pytest.mark.parametrize(
    ("name", "size"), [("model.json", 10), ("heartbeat.pt", 10), ("vocab.txt", COPY_BYTES_MAX + 1)]
)
def test_text_that_could_mix_two_saves_is_refused(models, tmp_path, name, size):
    out = folder_with(tmp_path / "out", {name: b"a" * size})
    with pytest.raises(BadRequest, match=f"'{name}' changed while it was published"):
        models.publish("m", out, progress=lambda *_: folder_with(out, {name: b"b" * (size + 1)}))


@pytest.mark.parametrize(("name", "start"), [("a.onnx_data", b""), ("attention.out.bias", b"\0")])
def test_weights_without_a_known_suffix_may_not_grow(models, tmp_path, name, start):
    out = folder_with(tmp_path / "out", {name: start})
    with pytest.raises(BadRequest, match=f"'{name}' changed while it was published"):
        models.publish("m", out, progress=lambda *_: folder_with(out, {name: bytes(8)}))


def test_a_file_that_is_replaced_after_it_was_opened_is_published_whole(models, tmp_path):
    out = folder_with(tmp_path / "out", {"weights": b"old"})

    def replace(done, _):
        if done:
            folder_with(tmp_path, {"new": b"newer"}).joinpath("new").replace(out / "weights")

    models.publish("m", out, progress=replace)
    assert content(models.download("m", 1)) == {"weights": b"old"}


def test_what_tools_keep_in_the_folder_is_left_out(models, tmp_path, caplog):
    meant = [".cache/mine", ".gitattributes", "runs/1/state.pt", "weights"]
    of_tools = [".cache/huggingface/token", ".git/config", "code/.git"]
    out = folder_with(tmp_path / "out", dict.fromkeys(meant + of_tools, b""))
    models.publish("m", out, include=[".git", ".cache/huggingface"])
    assert (names(models, 1), caplog.text) == (sorted(meant + of_tools), "")
    (out / ".git" / "lost").symlink_to("nowhere")
    models.publish("m", out, check=False)
    assert names(models, 2) == meant
    assert "'.git' is left out" in caplog.text
    assert "'.cache/huggingface' is left out" in caplog.text
    models.publish("m", out, exclude=["*.pt", ".*"], include=".gitattributes")
    assert names(models, 3) == [".gitattributes", "weights"]
    models.publish("m", {".git/config": b"", "logs/1": b""}, exclude="logs/")
    assert names(models, 4) == [".git/config"]
    with pytest.raises(BadRequest, match="is no pattern"):
        models.publish("m", out, exclude="")


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        ({"a.safetensors": WHOLE[:-1]}, "'a.safetensors' lacks bytes of the tensor 'w'"),
        ({"a.safetensors": WHOLE.replace(b'"U8"', b'"F32"')}, "damaged header"),
        ({"a.safetensors": WHOLE[:20]}, "ends within its header"),
        ({"a.safetensors": b""}, "ends within its header"),
        ({"a.safetensors": POINTER}, "run `git lfs pull`"),
        ({"deep/tokenizer.json": POINTER}, "'deep/tokenizer.json' is a Git LFS pointer"),
        ({"d/m.safetensors.index.json": INDEX, "d/one.safetensors": WHOLE}, "'d/two.safetensors'"),
        ({"m-00001-of-00002.gguf": b""}, r"only 1 of the files 'm-\*-of-00002.gguf'"),
        ({"a.safetensors": WHOLE[:-1], "a.bin": WHOLE}, "lacks bytes"),
        ({"a.safetensors": POINTER, "training_args.bin": WHOLE, "model.png": b"\0"}, "LFS pointer"),
        ({"a.safetensors": POINTER, "a.bin": b""}, "LFS pointer"),
        ({"a.safetensors": POINTER, "labels.pkl": b"\x80\4", "mean.npy": b"\x93"}, "LFS pointer"),
        ({"m-00001-of-00002.bin": WHOLE, "adapter_model.safetensors": WHOLE}, "only 1 of the"),
        ({"m.bin.index.json": INDEX, "optimizer.pt": WHOLE}, "none of the files"),
        ({"m-00001-of-00002.bin": WHOLE, "m-00002-of-00002.bin": POINTER}, "LFS pointer"),
        (
            {"m.bin.index.json": INDEX, "one.safetensors": WHOLE, "two.safetensors": POINTER},
            "'two.safetensors' is a Git LFS pointer",
        ),
        ({"unet/config.json": b"{}", "unet/a.bin": POINTER, "vae/a.bin": WHOLE}, "'unet/a.bin'"),
        ({"config.json": b"{}", "a.bin": POINTER, "checkpoint-1/a.bin": WHOLE}, "'a.bin'"),
    ],
)
def test_broken_weights_are_refused_unless_they_are_meant(models, db, files, problem):
    with pytest.raises(BadRequest, match=f"{problem}.*--no-check"):
        models.publish("m", files)
    assert list(db.scan("model")) == []
    models.publish("m", files, check=False)
    assert content(models.download("m", 1)) == files


@pytest.mark.parametrize(
    ("files", "warning"),
    [
        ({"config.json": b"{}", "a.safetensors": WHOLE, "a.h5": POINTER}, "'a.h5' is a Git LFS"),
        ({"a.bin": WHOLE, "onnx/config.json": b"{}", "onnx/a.onnx": POINTER}, "'onnx/a.onnx'"),
        ({"upscaler.safetensors": WHOLE, "upscaler.ckpt": POINTER}, "'upscaler.ckpt' is a Git LFS"),
        ({"forest.joblib": b"\x80\4", "forest.pkl": POINTER}, "'forest.pkl' is a Git LFS"),
        ({"q4/a.gguf": WHOLE, "q8/a.gguf": POINTER}, "'q8/a.gguf' is a Git LFS"),
        ({"digits.clf": b"\x80\4", "sample.png": POINTER}, "'sample.png' is a Git LFS"),
        ({"a.gguf": WHOLE, "m.safetensors.index.json": INDEX}, "none of the files"),
        ({"a.bin": WHOLE, "m.bin.index.json": INDEX, "one.safetensors": WHOLE}, "which is missing"),
        ({"a.safetensors": WHOLE, "a-00001-of-00002.bin": WHOLE}, "only 1 of the files"),
        ({"checks.jsonl": f"{CHECK}\n{CHECK[:-1]}".encode()}, "checks.jsonl, line 2"),
        (files_of({}, [{"promt": "a", "answer": "b"}]), 'either "messages" or "prompt"'),
        (files_of({}, [{"prompt": "a", "answer": True}]), "put it in quotes"),
        ({"checks.jsonl": CHECK.replace("=", "ä").encode("latin-1")}, "save it as UTF-8"),
    ],
)
def test_faults_that_leave_the_weights_whole_get_a_warning(models, caplog, files, warning):
    models.publish("m", files, check=False)
    assert caplog.text == ""
    models.publish("m", files)
    assert warning in caplog.text
    assert names(models, 2) == sorted(files)


def test_the_index_counts_more_than_the_total_in_a_name(models, caplog):
    shard = "m-00001-of-00009.safetensors"
    index = json.dumps({"weight_map": {"w": shard}}).encode()
    models.publish("m", {shard: WHOLE, "m.safetensors.index.json": index})
    assert (len(names(models, 1)), caplog.text) == (2, "")


@pytest.mark.parametrize("check", [True, False])
def test_environment_files_are_left_out_unless_included(models, tmp_path, caplog, check):
    secret = [".env", "app/.env.local", "prod.env"]
    folder = folder_with(tmp_path / "out", dict.fromkeys([*secret, ".env.example", "env.py"], b""))
    models.publish("m", folder, check=check)
    assert names(models, 1) == [".env.example", "env.py"]
    assert [record.args[0] for record in caplog.records] == secret
    models.publish("m", folder, check=check, include=[".env"])
    assert names(models, 2) == [".env", ".env.example", "env.py"]


def pem(label, headers=""):
    return f"-----BEGIN {label}-----\n{headers}{'QUJD' * 16}\n-----END {label}-----\n"


PRIVATE_KEYS = {
    "id_ed25519": pem("OPENSSH PRIVATE KEY"),
    "tls/server.pem": pem("CERTIFICATE") + pem("EC PRIVATE KEY"),
    "windows.txt": "\ufeff" + pem("ENCRYPTED PRIVATE KEY").replace("\n", "\r\n"),
    "old.key": pem("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,0F\n\n"),
    "signing.asc": pem("PGP PRIVATE KEY BLOCK", "\n"),
    "service-account.json": json.dumps({"private_key": pem("PRIVATE KEY")}),
    "values.yaml": "key: |\n  " + pem("PRIVATE KEY").replace("\n", "\n  "),
    "shop.token": f"{'0a' * 6}.{'QUJD' * 11}\n",
    "client.p12": "0\0",
}
OTHER_FILES = {
    "vocab.key": "the\nof\n",
    "public.pem": pem("PUBLIC KEY") + pem("CERTIFICATE"),
    "tokenizer.json": json.dumps({"-----BEGIN PRIVATE KEY-----": 7, "QUJD" * 16: 8}),
    "README.md": "-----BEGIN PRIVATE KEY-----\n...\n-----END PRIVATE KEY-----\n",
    "scanner.pkl": "\0" + pem("PRIVATE KEY"),
    "train.txt": pem("PRIVATE KEY") + "more text\n" * 7_000,
}


@pytest.mark.parametrize("is_stored", [False, True])
def test_private_keys_are_left_out_unless_included(models, db, tmp_path, caplog, is_stored):
    files = {name: text.encode() for name, text in (PRIVATE_KEYS | OTHER_FILES).items()}
    db.put_many({f"out/{name}": data for name, data in files.items()})
    folder = "kv://out" if is_stored else folder_with(tmp_path / "out", files)
    models.publish("m", folder, check=False)
    assert names(models, 1) == sorted(OTHER_FILES)
    assert [record.args[0] for record in caplog.records] == sorted(PRIVATE_KEYS)
    models.publish("m", folder, include=["tls/server.pem"])
    assert names(models, 2) == sorted([*OTHER_FILES, "tls/server.pem"])


def test_the_keys_of_a_cluster_are_not_published(models, tmp_path):
    out = folder_with(tmp_path / "out", {"weights": b"1"})
    create_authority(out / "certs")
    (out / "link").symlink_to(out / "certs/ca.key")
    models.publish("m", out, include="certs")
    assert names(models, 1) == ["certs/admin.crt", "certs/ca.crt", "weights"]
    with pytest.raises(BadRequest, match="there are no files"):
        models.publish("m", out / "certs", exclude="*.crt")


def test_a_listed_private_key_is_refused_since_a_wildcard_may_have_named_it(models, tmp_path):
    files = {"tls[1].key": pem("PRIVATE KEY").encode(), "weights": b"1"}
    paths = sorted(folder_with(tmp_path / "out", files).iterdir())
    for given in (paths, paths[0], files):
        with pytest.raises(BadRequest, match=re.escape("add --include 'tls[[]1].key'")):
            models.publish("m", given)
    models.publish("m", paths, exclude="tls[[]1].key")
    models.publish("m", paths, include="tls[[]1].key")
    assert [names(models, 1), names(models, 2)] == [["weights"], sorted(files)]


def test_files_that_may_be_meant_get_a_warning(models, caplog):
    models.publish("m", {"secret.safetensors": b"encrypted bytes", "a.bin.index.json": INDEX})
    assert "'secret.safetensors' is no .safetensors file" in caplog.text
    assert "none of the files that 'a.bin.index.json' names" in caplog.text


@pytest.mark.parametrize("data", [WHOLE[:-1], WHOLE.replace(b'"U8", ', b'"F32",')])
def test_a_tensor_is_never_shorter_than_its_shape(models, data):
    models.publish("m", {"a.safetensors": data}, check=False)
    with pytest.raises(CorruptValue, match="lacks bytes of the tensor 'w'"):
        models.tensor("m", "a.safetensors", "w", 1)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_checks_are_read_as_people_save_them(encoding):
    text = "\r\n".join([CHECK, "", CHECK.replace('"4"', "4"), ""])
    assert parse_checks(text.encode(encoding)) == 2 * [({"prompt": "2 + 2 ="}, "4")]


def test_a_tilde_is_the_home_directory(models, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(folder_with(tmp_path / "home", {"out/f": b"1"})))
    monkeypatch.chdir(tmp_path)
    for files in ("~/out", "~/out/f", ["~/out/f"], {"f": "~/out/f"}):
        number = models.publish("m", files).number
        assert models.download("m", number, to="~/copy") == tmp_path / "home/copy"
        assert content(tmp_path / "home/copy") == {"f": b"1"}


def test_a_pattern_does_what_it_seems_to_or_says_that_it_does_not(models, tmp_path, caplog):
    out = folder_with(tmp_path / "out", dict.fromkeys([".env", "a/b/.env", "logs/1", "w"], b""))
    models.publish("m", out, exclude=["**/.env", "logs/**", "*.pt"])
    assert (names(models, 1), caplog.text) == (["w"], "")
    models.publish("m", out, exclude=["out/logs", "a"], include="a/b")
    assert "'out/logs' matches nothing" in caplog.text
    assert "'a/b' matches nothing" in caplog.text
    with pytest.raises(BadRequest, match="is no pattern"):
        models.publish("m", out, exclude="a/**/.env")
