"""The deprecated paths and names that released programs use; ``jdml._deprecation`` serves them.

All paths are below ``jdml``.
"""

# Modules. A module that was split maps to a tuple of the new ones.
MOVED: dict[str, str | tuple[str, ...]] = {
    "checkpoint": "cli.checkpoint",
    "choose.__main__": "cli.choose",
    "communicate.pace.arrivals": "communicate.arrivals",
    "estimators.logistic": "estimators.classification",  # pickles name these two
    "estimators.svm": "estimators.classification",
    "generate": ("cli.generate", "recipes.export.load"),
    "launch": ("cli.launch", "runtime.launcher"),
    "models.attention.divided": "models.attention.context_parallel",
    "models.pretrained.reading": "models.pretrained.from_hf_config",
    "options": "recipes.options",
    # Pickles of ``TrainStep.cut`` and ``Pipeline.division`` name these three.
    "partition.batches": "partition.accumulation",
    "partition.batches.cut": "partition.accumulation.split",
    "partition.pipeline.division": "partition.pipeline.layer_assignment",
    "partition.sources.tokens": "partition.tokens",
    "plan.__main__": "cli.plan",
    "plan.any_loss": "plan.traced.case",
    "recipes.byte_tokenizer": "recipes.export.byte_tokenizer",
    "rewrite.pieces": "rewrite.chunking",
    "rewrite.pieces.cut": "rewrite.chunking.transform",
    "sharding.fit": "sharding.divisibility",  # pickled results of ``describe`` name it
    "sharding.hosts": ("runtime.hosts", "sharding.host_arrays"),
    "train.between": "train.running.settings",
    "train.checkpoint": "train.saving.checkpointer",
    "train.kinds": "train.parameter_groups",
    "train.loop": ("train.running.fit", "train.monitor.progress"),
    "train.recovery": "train.running.recovery",
    "train.report": "train.monitor.report",
    "train.runs": "train.running.runs",
    "train.settings": "train.running.settings",
    "train.trackers": "train.monitor.trackers",
    "trainer.debug.verification": ("verification.result", "verification.outcome"),
    "trainer.verification": ("verification.result", "verification.outcome"),
}
# Packages that have moved with all their modules.
MOVED_PACKAGES = {"train.data": "text", "train.estimators": "estimators"}
# What ``python -m`` runs as a command of ``jdml``, without a warning.
COMMANDS = ("jdml.checkpoint", "jdml.choose", "jdml.generate", "jdml.launch", "jdml.plan")

# For each module, the names that it no longer has, and what to use. Pickles name the module that
# defined a class or a function, so a renamed one is listed there too.
DEPRECATED = {
    "aggregate": {
        "AverageParamsState": "aggregate.average_params.AverageParamsState",
        "BackupWorkersState": "aggregate.backup_workers.BackupWorkersState",
        "ChocoState": "aggregate.choco.ChocoState",
        "ConsensusADMMState": "aggregate.admm_state.ConsensusADMMState",
        "DgcResidual": "aggregate.dgc.DgcResidual",
        "DgcState": "aggregate.dgc.DgcState",
        "ElasticAverageState": "aggregate.elastic_average.ElasticAverageState",
        "GossipState": "aggregate.gossip.GossipState",
        "MeanGradientsState": "aggregate.mean_gradients.MeanGradientsState",
        "OneBitAdamState": "aggregate.one_bit_adam.OneBitAdamState",
        "ParameterServerState": "aggregate.parameter_server.ParameterServerState",
        "PushSumState": "aggregate.push_sum.PushSumState",
        "SparseLoCoState": "aggregate.sparse_loco.SparseLoCoState",
        "StreamingDiLoCoState": "aggregate.streaming_diloco.StreamingDiLoCoState",
        "ZeroOneAdamState": "aggregate.zero_one_adam.ZeroOneAdamState",
    },
    "communicate": {
        "all_to_all": "communicate.collectives.gather_scatter.all_to_all",
        "broadcast": "communicate.collectives.gather_scatter.broadcast",
        "per_worker": "communicate.mark_varying",
        "predict": "communicate.collective_cost",
        "varies": "communicate.wire.varies",
    },
    "communicate.collectives.checks": {"Content": "communicate.compression.Compression"},
    "communicate.cost": {"predict": "communicate.collective_cost"},
    "communicate.pace": {
        "Connection": "communicate.pace.runner.Connection",
        "RememberingTask": "communicate.pace.StatefulTask",
        "Towards": "communicate.pace.ProximalTerm",
        "dc_asgd_adaptive": "communicate.pace.rules.applies.dc_asgd_adaptive",
        "elastic_centre": "communicate.pace.elastic_center",
        "masked": "communicate.arrivals.masked",
        "optimise": "communicate.pace.apply_optimizer",
        "pausing": "communicate.arrivals.pausing",
        "recorded": "communicate.arrivals.recorded",
    },
    "communicate.pace.rules": {
        "elastic_centre": "communicate.pace.elastic_center",
        "optimise": "communicate.pace.apply_optimizer",
    },
    "communicate.pace.rules.applies": {
        "elastic_centre": "communicate.pace.elastic_center",
        "optimise": "communicate.pace.apply_optimizer",
    },
    "communicate.pace.workers": {
        "RememberingTask": "communicate.pace.StatefulTask",
        "Towards": "communicate.pace.ProximalTerm",
    },
    "communicate.pace.workers.base": {
        "RememberingTask": "communicate.pace.StatefulTask",
        "Towards": "communicate.pace.ProximalTerm",
    },
    "communicate.topology": {
        "random_regular": "communicate.topology.graphs.random_regular",
    },
    "communicate.wire": {"per_worker": "communicate.mark_varying"},
    "estimators": {"install_command": "runtime.extras.install_command"},
    "models": {
        "MLP": "models.multilayer.MLP",
        "MLPConfig": "models.multilayer.MLPConfig",
        "pretrained_config": "models.pretrained.load.pretrained_config",
        "token_losses": "models.loss.token_losses",
    },
    "models.attention": {
        "KEPT": "models.attention.form.KEPT",
        "attention_axis_size": "models.attention.context_parallel.attention_axis_size",
        "check_segments": "models.attention.mask.check_segments",
        "places_in_segments": "models.attention.order.places_in_segments",
        "plain_attention": "models.attention.context_parallel.plain_attention",
        "positions": "models.attention.order.positions",
    },
    "models.linear": {
        "box": "models.linear.penalties.box",
        "non_negative": "models.linear.penalties.non_negative",
        "none": "models.linear.penalties.none",
        "poisson": "models.linear.losses.poisson",
        "simplex": "models.linear.penalties.simplex",
        "smoothed_hinge": "models.linear.losses.smoothed_hinge",
        "squared_hinge": "models.linear.losses.squared_hinge",
    },
    "optimize": {"methods_for": "optimize.base.methods_for"},
    "partition": {
        "block_order": "partition.features.block_order",
        "visits": "partition.features.block_order",
    },
    "partition.features": {"visits": "partition.features.block_order"},
    "partition.pipeline": {"Block": "partition.pipeline.LayerKind"},
    "partition.pipeline.blocks": {"Block": "partition.pipeline.LayerKind"},
    "partition.sources": {
        "gaussian_linear": "partition.sources.online.gaussian_linear",
        "map_npy": "partition.sources.npy.map_npy",
        "read_tokens": "partition.tokens.read_tokens",
        "scan_libsvm": "partition.sources.libsvm.scan_libsvm",
    },
    "plan": {
        "layouts": "plan.decoder.layouts.layouts",
        "parse_algorithm": "plan.algorithm.parse_algorithm",
    },
    "recipes.layout": {
        "Layout": "recipes.layout.DeviceLayout",
        "NOT_IN_IDENTITY": "recipes.layout.options.NOT_IN_IDENTITY",
        "batch_multiple": "recipes.layout.sizes.batch_multiple",
        "choose_layout": "recipes.layout.layout.choose_layout",
        "flops_per_token": "recipes.layout.layout.flops_per_token",
        "peak_flops": "recipes.layout.layout.peak_flops",
        "start_devices": "recipes.layout.devices.start_devices",
    },
    "recipes.layout.layout": {"Layout": "recipes.layout.DeviceLayout"},
    "sharding": {
        "WholeMove": "sharding.FullGather",
        "Without": "sharding.AxesExcept",
        "broadcast_from_first": "sharding.host_arrays.broadcast_from_first",
        "check_fingerprint": "runtime.hosts.check_fingerprint",
        "program_flops": "sharding.programs.flops.program_flops",
        "unpad": "sharding.place.unpad",
        "whole_moves": "sharding.full_gathers",
        "zero_specs": "sharding.optimizer.zero_specs",
    },
    "sharding.programs.resharding": {
        "WholeMove": "sharding.FullGather",
        "whole_moves": "sharding.full_gathers",
    },
    "sharding.rules": {"Without": "sharding.AxesExcept"},
    "text": {
        "read_text": "text.corpus.read_text",
        "read_tokens": "partition.tokens.read_tokens",
        "standard_library": "text.corpus.standard_library",
    },
    "train.running.settings": {
        "Between": "train.running.settings.StepHook",
        "Turn": "train.running.settings.HookResult",
    },
}

# For each package and a class that it exports, the old and the new names of members.
RENAMED_MEMBERS = {
    "communicate": {"Wire": {"settled": "new_params"}},
    "communicate.codecs": {"Codec": {"leaves_out": "is_sparse", "whole": "padded_length"}},
    "recipes.layout": {
        "DeviceLayout": {
            "open_divisions": "memory_policies",
            "with_division": "with_memory_policy",
            "division": "memory_policy",
            "room": "memory_budget",
        },
        "Training": {"made": "step_fns"},
    },
    "train": {
        "Checkpointer": {"about": "metadata"},
        "TrainStep": {"more": "extra_args", "whole": "with_frozen"},
    },
}
# Likewise the members that have no successor, with advice.
DEPRECATED_MEMBERS = {
    "recipes.layout": {"DeviceLayout": {"training": "use jdml.Trainer, or DeviceLayout.trainer"}},
    "train": {"TrainStep": {"ask_for_micro_batches": "jdml.Trainer plans each shape of batch"}},
}
