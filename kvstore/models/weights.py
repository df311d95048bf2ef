"""Distinguishes the weights of a model from the other files in its folder.

`publish` refuses broken or mixed weights, and only warns of other files. There is no list of all
formats, so a binary file counts as weights unless its name is that of a log.
"""

import re
from pathlib import PurePosixPath
from typing import Final

HEAD_BYTES: Final = 1_024
"""Number of bytes at the start of a file that are read to distinguish text from binary data."""

_SUFFIXES: Final = {
    *(".bin", ".cbm", ".ckpt", ".distcp", ".engine", ".ggml", ".gguf", ".h5", ".hdf5", ".joblib"),
    *(".keras", ".llamafile", ".mlmodel", ".msgpack", ".nemo", ".npy", ".npz", ".onnx", ".ot"),
    *(".pb", ".pdparams", ".pickle", ".pkl", ".pt", ".pt2", ".pte", ".pth", ".safetensors"),
    *(".skops", ".tflite", ".ubj", ".weights"),
}

_TEXT_WEIGHTS: Final = re.compile(r"(model|weights)(\.json|\.txt|\.xml|\.pmml)?")
"""Usual names of weights in a text format, such as those of XGBoost and LightGBM."""

_LOG: Final = re.compile(
    r"heartbeat|\.(log|out|err|txt|csv|tsv|jsonl|tfevents|wandb|db|sqlite3?)\b(?!\.[a-z])"
)
"""Names of logs that a trainer or experiment tracker keeps writing. They may be binary.
A number may follow the suffix, but no word: ``attention.out.bias`` is a tensor."""

_CONTROL_CHARACTER: Final = re.compile(rb"[\x00-\x06\x0e-\x1a\x1c-\x1f]")
"""Matches control characters that indicate binary data.

Backspace, carriage return and escape do not match, because progress bars write them into logs.
"""


def has_weights_suffix(name: str) -> bool:
    """Return whether the suffix of a file is that of a known format of weights."""
    return PurePosixPath(name).suffix.lower() in _SUFFIXES


def may_be_weights(name: str, head: bytes) -> bool:
    """Return whether a file may contain model weights, judging by its name and first bytes."""
    last_part = PurePosixPath(name).name.lower()
    if has_weights_suffix(name) or _TEXT_WEIGHTS.fullmatch(last_part):
        return True
    if _LOG.search(last_part):
        return False
    # The head may end within a character, which has up to four bytes.
    is_utf8 = "\ufffd" not in head.decode(errors="replace")[:-1]
    return not is_utf8 or bool(_CONTROL_CHARACTER.search(head))
