"""The caller's objects in a training state, and how they give and take their state.

An *object* has ``state_dict`` and ``load_state_dict``, as models and optimizers do. Objects and
random generators are found at any depth of dicts, lists and tuples, and are restored in place.
"""

import random
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, Final

import numpy as np
import torch
from torch.distributed.checkpoint.stateful import Stateful
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from kvstore.errors import BadRequest
from kvstore.torch.outlines import Classes, Nodes, Outline, Path, name_of, optimizers_in

PARTLY_RESTORED: Final = "The state is partly restored: load it again, or build it anew."

_SCALARS: Final = (float, int, str)
_GENERATORS: Final = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


class _StateRefused(BadRequest, RuntimeError):
    """An object's ``load_state_dict`` has raised. Programs catch PyTorch's errors as the latter."""


def is_object(value: object) -> bool:
    """Return whether a value is saved through its ``state_dict``."""
    is_plain = isinstance(value, type) or type(value) in (*_SCALARS, list, tuple)  # a quick test
    return not is_plain and isinstance(value, Stateful)


def is_generator(value: object) -> bool:
    """Return whether a value is a random generator of PyTorch, NumPy or Python."""
    return isinstance(value, _GENERATORS)


def _is_sequence(value: object) -> bool:
    return type(value) in (list, tuple) or (isinstance(value, tuple) and hasattr(value, "_make"))


def found(value: Any, matches: Callable[[Any], bool], path: Path = ()) -> Nodes:
    """Return the matching values in mappings, lists and tuples. Objects are not searched."""
    if matches(value):
        return {path: value}
    nodes: Nodes = {}
    if not is_object(value) and (isinstance(value, Mapping) or _is_sequence(value)):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            if type(item) not in _SCALARS:
                nodes |= found(item, matches, (*path, key))
    return nodes


def state_dicts(value: Any) -> Any:
    """Replace the objects in a state with their state dicts."""
    if is_object(value):
        return value.state_dict()
    if not found(value, is_object):
        return value
    if isinstance(value, Mapping):
        return {key: state_dicts(item) for key, item in value.items()}
    return [state_dicts(item) for item in value]


def classes_of(state: dict[str, Any]) -> Classes:
    """Return the names of the classes of a state's objects."""
    return {path: _class_name(each) for path, each in found(state, is_object).items()}


def _class_name(value: object) -> str:
    parts = ", ".join(map(_class_name, _wrapped(value)))
    return type(value).__name__ + (f"({parts})" if parts else "")


def _wrapped(value: object) -> list[object]:
    """Return the optimizers and schedulers inside a wrapper, or a chain of schedulers."""
    if isinstance(value, torch.nn.Module):
        return []
    if isinstance(value, LRScheduler):
        return getattr(value, "_schedulers", [])
    kinds = Optimizer if isinstance(value, Optimizer) else Optimizer | LRScheduler
    attributes = getattr(value, "__dict__", {}).values()
    return [each for each in attributes if isinstance(each, kinds) and each is not value]


def check_class(
    path: Path, value: object, saved_name: str | None, saved: Outline, wanted: Outline
) -> None:
    """Refuse a state that another class has saved with other keys. Only a model would notice.

    So a class may be renamed, or get a new option. `saved_name` is None if 0.13 or 0.12 has saved.
    """
    if isinstance(value, torch.nn.Module) or saved_name == _class_name(value):
        return
    saved_keys, keys = _fixed_keys(path, saved), _fixed_keys(path, wanted)
    missing, unknown = keys - saved_keys, saved_keys - keys
    is_of_training = isinstance(value, Optimizer | LRScheduler) or _wrapped(value)
    if saved_name is None:
        is_other = is_of_training and missing and (unknown or not isinstance(value, Optimizer))
    else:
        is_other = missing or (unknown and is_of_training)
    if is_other:
        raise BadRequest(
            f"the checkpoint has {name_of(path)!r} from {saved_name or 'another class'}, and not"
            f" from {_class_name(value)}: they differ in {min(map(name_of, missing or unknown))!r}."
            " Use the class that was saved, or put an empty dict there to get the state dict"
        )


def _fixed_keys(path: Path, outline: Outline) -> set[Path]:
    """Return the paths in an object's state, except those that an optimizer adds in its steps."""
    keys = {each for each in outline if each[: len(path)] == path}
    for optimizer in optimizers_in({each: outline[each] for each in keys}):
        keys = {each for each in keys if each[: len(optimizer) + 1] != (*optimizer, "state")}
    return keys


def restore_generator(present: Any, loaded: Any) -> bool:
    """Give a random generator the state of another; return False unless both are of one kind.

    Samplers and data sets hold on to their generator, so a new one in its place would go unused.
    """
    if not is_generator(present) or type(present) is not type(loaded):
        return False
    if isinstance(present, random.Random):
        present.setstate(loaded.getstate())
    elif isinstance(present, np.random.Generator):
        present.bit_generator.state = loaded.bit_generator.state
    else:
        present.set_state(loaded.get_state())
    return True


def overwrite(state: dict[str, Any], loaded: dict[str, Any]) -> None:
    """Put the loaded entries into a state, and into its objects and containers."""
    used: set[int] = set()
    for key, entry in loaded.items():
        try:
            state[key] = _overwritten(state[key], entry, used)
        except Exception as error:
            raise _StateRefused(
                f"{key!r} cannot take what the checkpoint has for it: {type(error).__name__}:"
                f" {str(error).strip()}\n{PARTLY_RESTORED}"
            ) from error


def _overwritten(present: Any, loaded: Any, used: set[int]) -> Any:
    """Put a loaded value into the caller's object if that can be changed, and return the result.

    ``used`` has the ids of the containers that are filled already; each can take only one value.
    """
    if is_object(present):  # 0.13 pickled the objects within an entry
        present.load_state_dict(loaded.state_dict() if is_object(loaded) else loaded)
        return present
    if restore_generator(present, loaded):
        return present
    if isinstance(present, Mapping) and isinstance(loaded, MutableMapping):
        items = {key: _overwritten(present.get(key), new, used) for key, new in loaded.items()}
        mapping = (
            present if isinstance(present, MutableMapping) and id(present) not in used else loaded
        )
        used.add(id(mapping))
        if isinstance(mapping, dict):
            mapping.clear()  # the order of the keys is restored too
        for key in [key for key in mapping if key not in items]:
            del mapping[key]
        for key, value in items.items():
            mapping[key] = value
        return mapping
    if not (_is_sequence(present) and _is_sequence(loaded)):
        return loaded
    values = [_overwritten(old, new, used) for old, new in zip(present, loaded, strict=False)]
    values += loaded[len(values) :]
    if type(present) is type(loaded) is list and id(present) not in used:
        used.add(id(present))
        present[:] = values
        return present
    kind = type(present if found(present, is_object) else loaded)  # objects are saved in lists
    return getattr(kind, "_make", kind)(values)
