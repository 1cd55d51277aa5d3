"""Draws a small decoder, a batch, and a way to divide the work, from a seed."""

import dataclasses
import math
import random

import numpy as np

from jdml.models import TransformerConfig
from tests.one_device.families import FAMILIES, WITHOUT_STAGES

NUM_ROWS, SEQ, VOCAB = 16, 16, 32
NUM_DEVICES = 8
WITH_FAMILIES = 10_000
"""Seeds from this one on also draw one of ``FAMILIES``, and a dtype of frozen weights."""
WITH_ONE_KEY_HEAD = 100_000
"""Added to a seed, it gives the same case with fewer key heads than devices."""
ONLY_ADAPTERS = "^(?!.*/lora/)"


@dataclasses.dataclass(frozen=True)
class Division:
    """Sizes of the mesh's axes, and options of the step."""

    data: int = 1
    stage: int = 1
    fsdp: int = 1
    expert: int = 1
    seq: int = 1
    model: int = 1
    accumulate: int = 1
    zero: int = 0
    server: bool = False
    in_backward: bool = False
    mapping: str | None = None
    schedule: str = "one_f_one_b"
    sequence_parallel: bool = False
    fsdp_codec: str | None = None
    replicated_keys: bool = False

    @property
    def sizes(self):
        axes = ("data", "stage", "fsdp", "expert", "seq", "model")
        return {axis: getattr(self, axis) for axis in axes if axis == "data" or self.has(axis)}

    def has(self, axis):
        return getattr(self, axis) > 1

    @property
    def has_parts(self):
        """Whether the loss is computed for parts of the batch, one by one."""
        return self.data * self.accumulate * self.stage > 1


@dataclasses.dataclass(frozen=True)
class Case:
    """``adapters`` and ``frozen`` are regular expressions for paths; ``rows`` names the batch."""

    config: TransformerConfig
    adapters: str | None
    frozen: str | None
    rows: frozenset[str]
    division: Division
    seed: int
    chunk_size: int | None
    family: str | None = None
    frozen_dtype: str = "float32"

    def __str__(self):
        def changed(x, plain):
            return {name: value for name, value in vars(x).items() if value != vars(plain)[name]}

        return (
            f"{changed(self.division, Division())}, {changed(self.config, decoder())}, "
            f"adapters={self.adapters}, frozen={self.frozen}, rows={sorted(self.rows)}, "
            f"chunk_size={self.chunk_size}, {self.family} in {self.frozen_dtype}"
        )


def draw_case(seed):
    if seed >= WITH_ONE_KEY_HEAD:
        return with_one_key_head(draw_case(seed - WITH_ONE_KEY_HEAD))
    draws = random.Random(seed)

    def often(probability):
        return draws.random() < probability

    has_experts = often(0.35)
    division = draw_division(draws, has_experts)
    config = {
        "unroll": often(0.3),
        "tie_embeddings": often(0.5),
        "remat": draws.choice(["none", "dots", "full"]),
        "window": draws.choice([None, None, 5]),
        "flatten_tokens": not division.has("seq") and not division.sequence_parallel,
    }
    if often(0.3):
        config |= {"norm": "layer", "positions": "learned"}
        config |= {"mlp": "gelu", "bias": not has_experts}
    if division.has("seq"):
        config["attention"] = draws.choice(["ring", "ulysses", "gather"])
        config["seq_order"] = draws.choice(["contiguous", "zigzag"])
    if has_experts:
        config |= {"num_experts": 4, "capacity_factor": draws.choice([None, 1.0])}
        config["shared_experts"] = draws.choice([0, 1])
        if division.has_parts:  # a router balances the tokens of one part, by design
            config |= {"balance_weight": 0.0, "z_weight": 0.0}
    some = "query" if config["tie_embeddings"] else "head|query"
    adapters = draws.choice([None, None, "^(?!head)", some])
    frozen = draws.choice([None, None, "^embed/|norm/"])
    if adapters and often(0.8):
        frozen = ONLY_ADAPTERS
    kinds = {"uneven": 0.8, "packed": 0.5, "padded": 0.5, "empty": 0.5, "places": 0.25}
    rows = frozenset(kind for kind, probability in kinds.items() if often(probability))
    chunk_size = draws.choice([None, 4])  # as for a large vocabulary
    if division.has("fsdp") and not division.zero:
        # int8 would round the sum of a head and its adapter. The identity takes the same path.
        rounds = "identity" if adapters == "head|query" else "int8"
        codec = random.Random(f"fsdp {seed}").choice([None, "identity", rounds])
        division = dataclasses.replace(division, fsdp_codec=codec)
    family, dtype = None, "float32"
    if seed >= WITH_FAMILIES:
        family = draws.choice(list(FAMILIES))
        llama = {"norm": "rms", "positions": "rotary", "mlp": "swiglu", "bias": False}
        config |= llama | FAMILIES[family](has_experts)
        if not division.has("stage"):
            config |= WITHOUT_STAGES.get(family, {})
        if frozen == ONLY_ADAPTERS and division.fsdp_codec != "int8":
            dtype = draws.choice(["bfloat16", "int8", "nf4"])
    config = decoder(**config)
    return Case(config, adapters, frozen, rows, division, seed, chunk_size, family, dtype)


def with_one_key_head(case):
    """The same case, in which tensor parallelism has to replicate keys and values."""
    heads = case.config.global_heads
    changes = {"global_heads": dataclasses.replace(heads, num_kv_heads=1)} if heads else {}
    config = dataclasses.replace(case.config, **changes or {"num_kv_heads": 1})
    division = dataclasses.replace(case.division, replicated_keys=True)
    return dataclasses.replace(case, config=config, division=division)


def decoder(**changes):
    sizes = {"num_layers": 2, "embed_dim": 16, "mlp_dim": 16, "head_dim": 4, "num_kv_heads": 4}
    return TransformerConfig(vocab_size=VOCAB, max_seq_len=SEQ, **sizes | changes)


def draw_division(draws, has_experts):
    in_backward = draws.random() < 0.2
    likely = {"data": 0.7, "stage": 0.3, "fsdp": 0.4, "seq": 0.25, "model": 0.35}
    likely["expert"] = 0.5 * has_experts
    while True:
        # in_backward is mostly used with data parallelism alone.
        rare = {axis: 0.2 if in_backward and axis != "data" else 1 for axis in likely}
        sizes = {axis: 1 + (draws.random() < p * rare[axis]) for axis, p in likely.items()}
        accumulate = 1 + (draws.random() < (0.1 if in_backward else 0.4))
        if math.prod(sizes.values()) * accumulate > 1 and math.prod(sizes.values()) <= NUM_DEVICES:
            break
    return Division(
        **sizes,
        accumulate=accumulate,
        zero=draws.choice([0, 1, 2, 3]) if sizes["fsdp"] > 1 else 0,
        server=not in_backward and draws.random() < 0.2,
        in_backward=in_backward,
        mapping=draws.choice([None, None, "vmap", "shard_map"]),
        schedule=draws.choice(["gpipe", "one_f_one_b", "zero_bubble"]),
        sequence_parallel=sizes["model"] > 1 and sizes["seq"] == 1 and draws.random() < 0.3,
    )


def draw_batch(case):
    """Arrays with the entries of ``PackedBatches``, as far as ``case.rows`` asks for them."""
    draws = np.random.default_rng(case.seed)
    tokens = draws.integers(0, VOCAB, (NUM_ROWS, SEQ + 1), np.int32)
    batch = {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}
    weights = np.ones((NUM_ROWS, SEQ), np.float32)
    segments = np.ones((NUM_ROWS, SEQ), np.int32)
    if "uneven" in case.rows:  # later rows count more, and some tokens count half
        counts = draws.random((NUM_ROWS, SEQ)) < np.linspace(0.1, 0.9, NUM_ROWS)[:, None]
        weights *= counts * draws.choice(np.float32([0.5, 1, 1]), counts.shape)
    if "packed" in case.rows:
        segments += np.cumsum(draws.random((NUM_ROWS, SEQ)) < 0.15, axis=1, dtype=np.int32)
    if "padded" in case.rows:
        segments *= np.arange(SEQ) < draws.integers(4, SEQ + 1, (NUM_ROWS, 1))
    if "empty" in case.rows:  # one row, or a whole worker
        empty = slice(draws.choice([1, NUM_ROWS // 2]))
        weights[empty], segments[empty] = 0, 0
    if case.rows & {"uneven", "empty", "places"}:
        batch["weights"] = weights
    if case.rows & {"packed", "padded"}:
        batch["segment_ids"] = segments
    return batch
