"""A small dense decoder, a mixture of experts, and batches for them."""

import dataclasses

import numpy as np

from jdml.models import TransformerConfig

ROWS, SEQ = 8, 16
DENSE = TransformerConfig(
    vocab_size=31, num_layers=4, embed_dim=16, mlp_dim=16, head_dim=4, max_seq_len=SEQ
)
# A router balances the tokens of one part of the batch, by design.
MIXTURE = dataclasses.replace(DENSE, num_experts=4, balance_weight=0.0, z_weight=0.0)


def batch_of(kind):
    draws = np.random.default_rng(0)
    tokens = draws.integers(0, DENSE.vocab_size, (ROWS, SEQ + 1), np.int32)
    batch = {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}
    if kind != "answers":
        return batch
    places = np.sort(np.argsort(draws.random((ROWS, SEQ)))[:, :6]).astype(np.int32)
    return batch | {
        "targets": np.take_along_axis(batch["targets"], places, axis=1),
        "weights": (draws.random(places.shape) < 0.7).astype(np.float32),
        "segment_ids": 1 + np.cumsum(draws.random((ROWS, SEQ)) < 0.2, axis=1, dtype=np.int32),
        "places": places,
    }
