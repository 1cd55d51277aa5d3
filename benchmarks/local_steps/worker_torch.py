"""One of two processes that take PyTorch's local steps, with no mean of the loss; on request."""

import time

import torch
import torch.distributed as dist
from torch.distributed.algorithms.model_averaging.utils import average_parameters

from benchmarks.decoder.twin import Twin
from benchmarks.harness.torch_worker import TorchWorker
from benchmarks.local_steps.task import RATE, SHAPE, tokens


class Worker(TorchWorker):
    def train(self, steps: int, every: int) -> list[float]:
        """The times at which the steps began."""
        torch.manual_seed(0)
        model, times = Twin(SHAPE), []
        optimizer = torch.optim.AdamW(model.parameters(), RATE, fused=True)
        dist.barrier()
        for step in range(1, steps + 1):
            times.append(time.perf_counter())
            optimizer.zero_grad()
            model(torch.from_numpy(tokens(dist.get_rank(), step)).long()).backward()
            optimizer.step()
            if step % every == 0:  # what PeriodicModelAverager calls
                average_parameters(model.parameters(), dist.group.WORLD)
        return times


if __name__ == "__main__":
    Worker.main()
