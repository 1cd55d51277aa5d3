"""Damages valid files at random: their bytes, or the values of their JSON."""

import copy
import json
import random
from collections.abc import Iterator
from typing import Any

_VALUES = (None, True, 0, -1, 1, 0.5, 2**31, 2**63, 10**400, float("nan"), float("inf"))
_VALUES += ("", "a", "../a", "\x1b[2K", "\ud800", [], {}, [[]], [None], [0, 0], ["a"], {"a": 1})
_BYTES = (b"\0", b"\xff", b"\x1b[2K", b"\n", b"\r", b" ", b"[" * 2000, b"9" * 5000, b"qid:", b"nan")
_BYTES += tuple(bytes([byte]) for byte in b'019+-.eE:#_,"\\[]{}')


def damage_bytes(rng: random.Random, data: bytes) -> bytes:
    """Inserts, replaces, removes or repeats bytes in up to three places, or cuts off the end."""
    for _ in range(rng.randint(1, 3)):
        start = rng.randint(0, len(data))
        stop = start + rng.choice([0, 0, 0, 1, 1, 1, 8, len(data)])
        new = rng.choice([*_BYTES, b"", rng.randbytes(1), data[start:stop] * 2])
        data = data[:start] + new + data[stop:]
    return data


def damage_json(rng: random.Random, data: bytes) -> bytes:
    """Replaces or removes one value of a JSON document, or else damages its bytes."""
    if rng.random() < 0.3:
        return damage_bytes(rng, data)
    root = [json.loads(data)]
    container, key = rng.choice(list(_places(root)))
    if container is not root and rng.random() < 0.2:
        del container[key]
    else:
        container[key] = copy.deepcopy(rng.choice(_VALUES))
    return json.dumps(root[0]).encode()


def _places(container: Any) -> Iterator[tuple[Any, Any]]:
    for key in container if isinstance(container, dict) else range(len(container)):
        yield container, key
        if isinstance(container[key], dict | list):
            yield from _places(container[key])
