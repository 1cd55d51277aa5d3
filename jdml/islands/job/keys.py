"""The keys of a job's objects in the store that its islands share.

R is a round, NAME an island, and LIFE the number of that island's launch (its incarnation).

::

    run.json                     created once: format, leaves, rule, digest of initial weights
    lengths/STEPS                the job was extended to STEPS steps
    files/NAME                   what an export needs besides the weights
    files/added.json             created once: lists the files of a job that began without any
    lives/NAME/LIFE.json         created once by each start of an island; claims the name
    seats/ORDER/N                created once: the N-th island that reads this order (data rank N)
    members/NAME.json            the island's heartbeat
    changes/R/NAME.LIFE/part-N   its change for round R; later rounds may take a whole change
    offers/NAME.LIFE.R           announces that change, when all parts are there
    states/NAME                  the island's model state, such as BatchNorm's statistics
    rounds/R.json                created once: the fragment, the accepted changes and their weights
    merged/R/part-N              created once: the merged change, if the merge is sharded
    digests/R                    created once: the digest of the global model after round R
    anchors/R/part-N, done.json  that model
"""

import hmac

ADDED_FILES = "files/added.json"


def record_key(round: int) -> str:
    return f"rounds/{round:08d}.json"


def digest_key(round: int) -> str:
    return f"digests/{round:08d}"


def change_key(round: int, name: str, life: int, part: int) -> str:
    return f"changes/{round:08d}/{name}.{life}/part-{part:05d}"


def offer_key(name: str, life: int, round: int) -> str:
    return f"offers/{name}.{life}.{round}"


def merged_key(round: int, part: int) -> str:
    return f"merged/{round:08d}/part-{part:05d}"


def anchor_key(round: int, part: int | None = None) -> str:
    return f"anchors/{round:08d}/" + ("done.json" if part is None else f"part-{part:05d}")


def incarnation_key(name: str, life: int) -> str:
    return f"lives/{name}/{life}.json"


def member_key(name: str) -> str:
    return f"members/{name}.json"


def seat_key(order: str, data_rank: int, salt: str | None) -> str:
    """Returns the key that claims a data rank. A secret ``salt`` hides ``order``, a data digest."""
    if salt:
        order = hmac.digest(salt.encode(), order.encode(), "sha256").hex()[:16]
    return f"seats/{order}/{data_rank}"
