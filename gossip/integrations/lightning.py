"""Gossip in Lightning: `Trainer(strategy=GossipStrategy(algorithm, graph))`."""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from gossip.algorithm import Algorithm
from gossip.checkpoint import random_state, set_random_state
from gossip.checkpoint.schema import CheckpointError
from gossip.integrations.training import Graph, Training, extra, metrics_of
from graphs import Incompatible

with extra("lightning"):
    from lightning.pytorch.strategies import DDPStrategy


class GossipStrategy(DDPStrategy):
    """Each process is a gossip worker. It keeps the launcher, the sampler and the metrics of DDP, but averages no gradients.

    Validation, the weights of a checkpoint and the model after `fit` are the average x̄ = (1/n) Σ_i x_i. A checkpoint also holds
    the state of every worker, from which `fit(ckpt_path=…)` continues. The loggers get `gossip/bytes`, `gossip/seconds_waited`
    and `gossip/consensus_distance` every `log_every_n_steps`.

    Args:
        algorithm: for example `gossip.DPSGD()`.
        graph: a topology, matrix or schedule, or a function that makes it from the number of processes.
        ddp: keywords of `DDPStrategy`, such as `process_group_backend` or `start_method`.
        options: keywords of `gossip.wrap`, such as `local_steps` or `overlap`.

    >>> import gossip, graphs
    >>> GossipStrategy(gossip.DPSGD(), graphs.ring, local_steps=4).options
    {'local_steps': 4}
    """

    def __init__(
        self, algorithm: Algorithm, graph: Graph, *, ddp: Mapping[str, Any] | None = None, **options: Any
    ) -> None:
        super().__init__(**(ddp or {}))
        self.algorithm, self.graph, self.options = algorithm, graph, options
        self._trainings: list[Training] = []
        self._validation: contextlib.ExitStack | None = None
        self._log_every = 0

    def configure_ddp(self) -> None:
        """Leave the model without DistributedDataParallel."""

    def setup_optimizers(self, trainer: Any) -> None:
        """Wrap each optimizer of the module. Its schedulers keep working, as both share their parameter groups."""
        super().setup_optimizers(trainer)
        self._trainings = [
            Training(inner, self.algorithm, self.graph, trainer.lightning_module, self.world_size, self.options)
            for inner in self.optimizers
        ]
        self.optimizers = [training.optimizer for training in self._trainings]
        for training in self._trainings:  # Lightning clips only gradients that it unscales itself
            training.optimizer._step_supports_amp_scaling = False
        self._log_every = self.broadcast(trainer.log_every_n_steps if trainer.loggers else 0)

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step, exchange, and log."""
        assert self.lightning_module is not None
        trainer = self.lightning_module.trainer
        closure = closure if trainer.accumulate_grad_batches == 1 else self._once(closure)
        with contextlib.nullcontext() if self._scaler is None else _exchanging_after_overflow(optimizer):
            result = super().optimizer_step(optimizer, closure, model, **kwargs)
        steps = optimizer.steps
        if self._log_every and optimizer is self.optimizers[-1] and steps % self._log_every == 0:
            metrics: Any = Counter()
            for training in self._trainings:
                metrics.update(metrics_of(training.optimizer))
            for logger in trainer.loggers:
                logger.log_metrics(dict(metrics), step=steps - 1)  # Lightning counts from 0
        return result

    def on_validation_start(self) -> None:
        """Show the average model."""
        self._validation = self._averaged()

    def on_validation_end(self) -> None:
        """Show the worker's own model again."""
        if self._validation is not None:
            self._validation.close()
            self._validation = None

    def on_exception(self, exception: BaseException) -> None:
        """Leave the worker with its own model."""
        self.on_validation_end()

    def on_train_end(self) -> None:
        """Give every worker the average model."""
        for training in self._trainings:
            training.finish()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The average model."""
        with self._averaged():
            weights = super().lightning_module_state_dict()
            for training in self._trainings:
                training.kept(weights)
        return weights

    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        """The states of all workers, at rank 0."""
        validating = self._validation is not None  # ModelCheckpoint saves before the strategy's on_validation_end
        self.on_validation_end()
        own = {
            "optimizer": optimizer.state_dict(),
            "random": random_state(),
            "scaler": None if self._scaler is None else self._scaler.state_dict(),
        }
        workers = optimizer.transport.collect(own, "collect the checkpoint")
        if validating:
            self.on_validation_start()
        return {"workers": workers}

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Give each worker its own state."""
        for optimizer, saved in zip(self.optimizers, checkpoint["optimizer_states"], strict=True):
            workers = saved.get("workers", ())
            if len(workers) != self.world_size:
                raise CheckpointError(
                    f"The checkpoint has {len(workers)} gossip workers, and this run has {self.world_size}. Resume with the same "
                    "strategy and number of processes, or start from its weights by load_from_checkpoint."
                )
            own = workers[self.global_rank]
            optimizer.load_state_dict(own["optimizer"])
            set_random_state(own["random"])
            if self._scaler is not None and own["scaler"]:
                self._scaler.load_state_dict(own["scaler"])

    @property
    def _scaler(self) -> Any:
        return getattr(self.precision_plugin, "scaler", None)

    def _averaged(self) -> contextlib.ExitStack:
        with contextlib.ExitStack() as stack:
            for training in self._trainings:
                stack.enter_context(training.averaged())
            return stack.pop_all()

    def _once(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """With accumulation, Lightning's closure covers the last batch only, so it cannot give a second gradient."""
        calls = [closure]

        def call() -> Any:
            if not calls:
                raise Incompatible(
                    f"{type(self.algorithm).__name__} evaluates a batch at several weights. Lightning cannot repeat accumulated "
                    "batches. Set accumulate_grad_batches=1."
                )
            return calls.pop()()

        return call


@contextlib.contextmanager
def _exchanging_after_overflow(optimizer: Any) -> Iterator[None]:
    """A GradScaler skips a step that overflows, but the neighbours wait for its exchange."""
    steps = optimizer.steps
    yield
    if optimizer.steps == steps:
        optimizer.found_inf = 1.0
        optimizer.step()
        del optimizer.found_inf
