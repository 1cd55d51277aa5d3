"""Steps that only read a model: sampling with a KV cache, a diffusion sampler and a rollout."""
