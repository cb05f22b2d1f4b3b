"""Lets comparisons tell whether two runs had the same value in a masked option, although no record has that value.

A header has a hash of each such value, under a random key that stays in the user's cache folder. Without the key, not even a
short value can be guessed from the hash.
"""

import hashlib
import os
from collections.abc import Mapping
from typing import Any

from experiments.record.provenance.credentials import MASK, _find

MASKED_VALUES = "masked_values"  # a header field: the `key`'s own hash, and the `hashes` of the options under it


def hash_masked_values(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the header's field for a config, or {} if it has no credential or the cache cannot be written."""
    values: dict[str, list[str]] = {}
    for path, value in _find(config):
        if value != MASK:
            values.setdefault(path, []).append(value)
    from gossip.utils.cache_folder import cache_folder, keep  # it loads torch, which --help does not need

    file = cache_folder() / "masking_key"
    if values and not os.path.exists(file):
        keep(file, lambda stream: stream.write(os.urandom(32)), private=True)
    if not values or not os.access(file, os.R_OK):
        return {}
    key = file.read_bytes()

    def hash_value(value: object) -> str:
        return hashlib.blake2b(ascii(value).encode(), key=key, digest_size=8).hexdigest()

    return {
        MASKED_VALUES: {"key": hash_value(None), "hashes": {path: hash_value(each) for path, each in values.items()}}
    }
