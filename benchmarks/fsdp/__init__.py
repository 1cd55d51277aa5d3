"""FSDP over a slow link: exact and in int8, compared with PyTorch."""
