"""Asynchronous training with a parameter server, compared with Ray and PyTorch RPC."""
