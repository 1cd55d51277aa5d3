"""A small decoder in jdml and in PyTorch, which several benchmarks train; see ``__main__``."""
