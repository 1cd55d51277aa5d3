"""A process that trains the same model with DistributedDataParallel, or PyTorch's local SGD."""

import numpy as np
import torch
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from benchmarks.communication.exchange_torch import BUCKET_MB, register
from benchmarks.harness.torch_worker import TorchWorker, begin_step, mean_of_workers
from benchmarks.time_to_loss.curve import Recorder
from benchmarks.time_to_loss.models_torch import PROGRAMS, state_dict
from benchmarks.time_to_loss.task import Batch, Weights
from benchmarks.time_to_loss.worker import Contender, Setting


def with_hook(model: nn.Module, setting: Setting) -> DistributedDataParallel:
    """DDP's own buckets overlap the exchange with the backward pass; PowerSGD needs one bucket."""
    parallel = DistributedDataParallel(
        model, bucket_cap_mb=BUCKET_MB if setting.rank else None, gradient_as_bucket_view=True
    )
    hooks = {"exact": "f32", "PowerSGD": f"PowerSGD {setting.rank}", "local SGD": "fp16"}
    register(parallel, hooks.get(setting.method, setting.method))
    return parallel


class Worker(TorchWorker, Contender):
    """A bare loop, which neither logs nor averages the training loss."""

    def library(self) -> str:
        return f"torch {torch.__version__.partition('+')[0]}"

    def fit(
        self,
        setting: Setting,
        weights: Weights,
        batches: list[Batch],
        rates: np.ndarray,
        run: Recorder,
    ) -> None:
        # As XLA does. The momentum of inactive units decays to denormal numbers, which are slow.
        torch.set_flush_denormal(True)
        create, loss_fn, optimizer_of = PROGRAMS[type(self.task)]
        model, steps = create(self.task), len(batches)
        model.load_state_dict(state_dict(weights))
        optimizer, synchronous_steps = optimizer_of(model), steps
        if setting.period:
            # The averager counts from 0, so this makes it average after the last step of a period.
            averager = PeriodicModelAverager(setting.period, setting.warm_up + setting.period - 1)
            optimizer = PostLocalSGDOptimizer(optimizer, averager)
            synchronous_steps = setting.warm_up
        parallel = with_hook(model, setting) if synchronous_steps else model

        @torch.no_grad()
        def validation_loss() -> float:
            weight = torch.tensor(float(self.data.valid_labels))
            total = mean_of_workers(weight * loss_fn(model, self.data.valid))
            return total / mean_of_workers(weight)

        for step, batch in enumerate(batches, 1):
            begin_step(optimizer, rates[step - 1])
            loss_fn(parallel if step <= synchronous_steps else model, batch).backward()
            optimizer.step()
            if step % self.task.eval_every == 0 or step == steps:
                run.validate(step, validation_loss)
                if run.is_done:
                    break


if __name__ == "__main__":
    Worker.main()
