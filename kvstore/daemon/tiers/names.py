"""How a client that names its blocks lets the sidecar find those that earlier releases stored for each rank."""

from collections.abc import Sequence
from typing import NamedTuple


class Named(NamedTuple):
    """The inputs for computing block keys when a client identifies blocks by strings instead of token IDs.

    ``names`` has one string for each leading block of the request, and ``salts`` one for each rank. A rank's key for a block is a
    hash of the block's name and the rank's salt.
    """

    names: Sequence[str]
    salts: Sequence[str]
