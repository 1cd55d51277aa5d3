"""Two stages of a pipeline on a slow link, beside ``torch.distributed.pipelining``."""
