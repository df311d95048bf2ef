"""Which certificate authorities a node trusts, and which have signed its certificate."""

from typing import NamedTuple


class Trust(NamedTuple):
    """The certificate authorities of one node, as fingerprints.

    Attributes:
        trusted: The authorities that the node trusts.
        signers: The authorities in the signing chain of the node's own certificate.
    """

    trusted: list[str]
    signers: list[str]
