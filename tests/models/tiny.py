"""A decoder that compiles in about a second; all of its dims have different sizes."""

from jdml.models import TransformerConfig

TINY = TransformerConfig(
    vocab_size=24,
    num_layers=2,
    embed_dim=16,
    num_heads=4,
    num_kv_heads=2,
    head_dim=6,
    mlp_dim=20,
    max_seq_len=64,
)
