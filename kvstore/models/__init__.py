"""A registry of trained models: immutable revisions, one of which is current.

::

    from kvstore.models import Registry

    models = Registry(db)
    revision = models.publish("digits", "out/", metrics={"accuracy": 0.97})
    models.promote("digits", revision.number)
    folder = models.download("digits")

`AsyncRegistry` has the same methods for an event loop.
"""

from kvstore.models.aio import AsyncRegistry
from kvstore.models.cache import HeldCopy
from kvstore.models.index import NoSuchRevision, Revision
from kvstore.models.safetensors import Tensor
from kvstore.models.sync import Registry

__all__ = ["AsyncRegistry", "HeldCopy", "NoSuchRevision", "Registry", "Revision", "Tensor"]
