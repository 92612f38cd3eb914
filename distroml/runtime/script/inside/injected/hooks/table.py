"""The table of all hooks in a script's process, by feature. ``docs/reference/hooks.md`` is made from it.

A target is a function of a module, a method of a class, or a place where a library takes callbacks.
"""

from __future__ import annotations

import sys

from .features import Feature

FEATURES: dict[str, Feature] = {}
"""All features by name, each after those that it needs."""
# DistroML's recovery imports this file under the package's real name, and must get the features of the same process.
_INJECTED = getattr(sys.modules.get("_distroml_inside.hooks.table"), "FEATURES", {})


def _feature(name: str, purpose: str, **row: str) -> Feature:
    FEATURES[name] = _INJECTED.get(name) or Feature(name, purpose, **row)
    return FEATURES[name]


_DEVICES = """
    *._lazy_init *.set_device torch._register_device_module torch.accelerator.* device_index.__enter__ Tensor.pin_memory
    jax._src.xla_bridge.backends Context.ensure_initialized
"""

IMPORTS = _feature(
    "imports",
    "Installs the other hooks when a library is imported, and pauses garbage collection meanwhile.",
    steers="sys.meta_path",
)
FILES = _feature(
    "files",
    "Shows the other features what the script does to files, and lets them hold back or divert that.",
    needs="imports",
    steers="""
        builtins.open io.open os.open os.truncate os.remove os.unlink os.rename os.replace os.mkdir os.rmdir os.link
        os.symlink os.listdir os.scandir os.system shutil.rmtree shutil.copytree shutil.copystat Popen.__init__
        torch.serialization.save torch.serialization.load RecursiveScriptModule.save safetensors.*.save_file
        safetensors.*.load_file h5py._hl.files.make_fid
    """,
)
STEPS = _feature(
    "steps",
    "Counts optimizer steps, which show progress, pauses and the cost of a failure.",
    needs="imports",
    observes="optimizer-step",
)
RENDEZVOUS = _feature(
    "rendezvous",
    "Leads a script that names its own port to the run's store, and lets a nested launcher share the run's ranks.",
    needs="imports",
    observes="TrlParser.set_defaults_with_config",
    steers="""
        torch.distributed.distributed_c10d.init_process_group torch.distributed.rendezvous._create_c10d_store
        torch.distributed.launcher.api.launch_agent State.initialize
    """,
)
OUTPUT = _feature(
    "output",
    "Copies what a rank prints into the run's log, from which tracebacks and printed metrics are read.",
    observes="sys.stdout sys.stderr os.write",
    steers="libc-stderr",
)
ERRORS = _feature(
    "errors",
    "Tells which rank failed first and on which line, also after a crash in native code.",
    needs="imports",
    observes="""
        sys.exit os._exit threading._shutdown torch.distributed.distributed_c10d.destroy_process_group crash-signals
    """,
    steers="""
        faulthandler.enable faulthandler.is_enabled faulthandler.disable
        torch.utils.data._utils.signal_handling._set_worker_signal_handlers
    """,
)
STACKS = _feature(
    "stacks",
    "Answers requests for stacks and collectives, which explain a hang.",
    observes="stack-signals",
)
WATCH = _feature(
    "watch",
    "Warns of a loss or weights that are not finite, and of a slow rank.",
    needs="steps",
    observes="""
        torch.autograd._make_grads _SingleProcessDataLoaderIter._next_data _MultiProcessingDataLoaderIter._next_data
        DistributedDataParallel._distributed_broadcast_coalesced Work.wait Future.wait optimizer-step
        DistributedDataParallel._build_debug_param_to_name_mapping DistributedDataParallel._pre_forward
    """,
)
REPLICAS = _feature(
    "replicas", "Warns if the ranks' replicas of the weights differ.", needs="watch"
)
RATES = _feature(
    "rates",
    "Warns if the ranks have different learning rates, or have resumed at different steps.",
    needs="watch",
)
BATCHES = _feature(
    "batches",
    "Warns if ranks that divide the data get the same batches.",
    needs="watch",
    observes="FSDPState._root_pre_forward",
)
ORDER = _feature(
    "order",
    "Warns if a sampler that shuffles gives each epoch the same order.",
    needs="watch",
    observes="DistributedSampler.__iter__ DistributedSampler.set_epoch",
)
UPDATES = _feature(
    "updates",
    "Warns if a gradient scaler keeps skipping updates, or the gradients keep being NaN.",
    needs="watch",
    observes="*GradScaler.update torch.nn.utils.clip_grad._get_total_norm",
)
ROUNDING = _feature(
    "rounding", "Warns if a spare rounds differently from the host that it replaces.", needs="watch"
)
EDITS = _feature(
    "edits",
    "Notes the code and configuration that the script has read, so that a restart can name later edits.",
    needs="files",
    observes="file-events io.open_code",
    steers="SourceFileLoader.get_code",
)
SAVES = _feature(
    "saves",
    "Recognizes the script's saves, and gathers a distributed checkpoint from the nodes of a cluster.",
    needs="files steps",
    observes="file-events FileSystemReader.read_metadata",
    steers="""
        file-events FileSystem.create_stream torch.distributed.checkpoint.state_dict_saver.save
        torch.distributed.checkpoint.state_dict_saver.save_state_dict
        torch.distributed.checkpoint.state_dict_saver.async_save torch.distributed.checkpoint.state_dict.*_state_dict
    """,
)
SET_ASIDE = _feature(
    "set-aside",
    "Keeps the saves that a restarted script is about to overwrite without having read them.",
    needs="saves",
    observes="ArgumentParser.parse_known_args",
    steers="file-events",
)
COMPILE_CACHE = _feature(
    "compile-cache",
    "Carries what `torch.compile` and Triton have built to a host that takes over.",
    needs="files",
    observes="""
        file-events ExtensionFileLoader.create_module CDLL.__init__ FileCacheManager.get_file FileCacheManager.get_group
        FileCacheManager.put
    """,
)
MOUNTS = _feature(
    "mounts",
    "Lets renames and hard links cross the mount of a cluster job's working directory.",
    steers="os.rename os.replace os.link",
)
STANDBY = _feature(
    "standby",
    "Holds a standby process before its first side effect, and records the imports that it may run early.",
    needs="rendezvous saves",
    observes="os.putenv",
    steers="""
        file-events standby-signals os.stat os.lstat os.access os.readlink os.fork* os.exec* os.kill* os.posix_spawn*
        _Environ.* _Arguments.* _StringGlobber.* _NormalAccessor.*
        socket.* fcntl.flock fcntl.lockf sqlite3.connect BaseProcess.start SharedMemory.__init__
        cv2.imread pyarrow.memory_map pyarrow.fs._resolve_filesystem_and_path jax._src.distributed.initialize
        torch.autograd._engine_run_backward torch.distributed.distributed_c10d.is_initialized
    """
    + _DEVICES,
)
MEMORY = _feature(
    "memory",
    "Takes and restores the memory snapshots of marked loops, `--in-place` and `--state-dir`.",
    needs="rendezvous saves",
    observes="file-events GzipFile.__init__ gzip.open",
    steers="""
        optimizer-step gradient-hooks stop-signals builtins.enumerate sys.stdout torch.autograd.backward
        *.__iter__ *.set_epoch DataLoader.__init__ DataLoader._get_iterator DataLoader._index_sampler DataLoader.check_worker_number_rationality
        _BaseDataLoaderIter.__next__ _MapDatasetFetcher.fetch *Graph.capture_begin UntypedStorage.resize_ Tensor.grad
        accelerate.data_loader.broadcast DataLoaderDispatcher.slice_fn DataLoaderDispatcher._fetch_batches
        torch.distributed.distributed_c10d._new_process_group_helper torch.distributed.distributed_c10d.*_timeout
        torch.distributed.*batch_isend_irecv torch.utils.data._utils.signal_handling._set_worker_signal_handlers
    """,
)
MARKS = _feature(
    "marks",
    "Marks the loops that `distroml-marks.toml` names, when their code is compiled.",
    needs="memory",
    steers="SourceFileLoader.get_code sys.path_hooks runpy._run_module_as_main",
)
UNDO = _feature(
    "undo",
    "Takes the run's own files back to the memory snapshot from which it resumes.",
    needs="memory",
    observes="file-events os.close",
    steers="file-events file-objects os.access os.listdir os.lstat os.scandir os.stat",
)
REHEARSAL = _feature(
    "rehearsal",
    "Lets a standby process run the setup and the first steps without effects, and survivors keep their processes.",
    needs="standby memory",
    observes="socket.* SSLSocket.* BaseProcess.start huggingface_hub.*.hf_hub_download huggingface_hub.*.try_to_load_from_cache",
    steers=_DEVICES
    + """
        os.* builtins.open io.open shutil.copyfile _StringGlobber.* socket.* SSLSocket.* *PoolExecutor.submit FileBaton.*
        numpy.lib.*.write_array cv2.imread cv2.imwrite pyarrow.memory_map ParquetWriter.__init__ profile.export_chrome_trace
        file-events optimizer-step torch.distributed._broadcast_coalesced DistributedDataParallel.register_comm_hook
        DistributedDataParallel._register_builtin_comm_hook ProcessGroupVariable.is_process_group
        torch.distributed.device_mesh.split_group
        tracker-functions InterfaceSock._publish InterfaceSock._deliver huggingface_hub.*.hf_hub_download
        huggingface_hub.*.hf_request_event_hook UniqueRequestIdAdapter.send
    """,
)
IN_PLACE = _feature(
    "in-place",
    "Lets survivors wait for a replacement, and takes that through Trainer, Lightning, Accelerate or torchtitan.",
    needs="memory",
    steers="""
        file-events file-objects optimizer-step gradient-hooks torch.save
        torch.distributed.*init_process_group torch.distributed.*split_group torch.distributed.*shrink_group
        torch.distributed.*gather_object torch.distributed.*_object_list
        DistributedDataParallel.__init__ DistributedDataParallel._ddp_init_helper DistributedDataParallel.no_sync
        DistributedDataParallel._set_static_graph DistributedDataParallel.register_comm_hook
        DistributedDataParallel._register_builtin_comm_hook Reducer.prepare_for_backward Join.__enter__

        TrainingArguments.__post_init__ Trainer.train Trainer._inner_training_loop Trainer._init_training_state
        Trainer._prepare_for_training Trainer._run_epoch Trainer.get_batch_samples Trainer.evaluation_loop
        Trainer._load_rng_state Trainer._load_best_model Trainer._finalize_training Trainer._save* TrainerState.save_to_json
        *rotate_checkpoints transformers.trainer.skip_first_batches CallbackHandler.on_train_begin
        CallbackHandler.on_epoch_begin CallbackHandler.on_prediction_step CallbackHandler.on_train_end

        Trainer.__init__ Trainer._run Trainer._run_sanity_check Trainer._Trainer__setup_profiler *Trainer.save_checkpoint
        *.trainer.call._call_setup_hook _CheckpointConnector.resume_start
        _CheckpointConnector._restore_modules_and_callbacks _FitLoop.setup_data _FitLoop.on_advance_start _FitLoop.on_run_end
        _FitLoop.run _FitLoop.on_run_start _EvaluationLoop._evaluation_step
        _EvaluationLoop.setup_data _TrainingEpochLoop.advance _DataFetcher.__iter__ ModelCheckpoint.file_exists
        _ExperimentWriter._check_log_dir_exists _ExperimentWriter._rewrite_with_new_header _ExperimentWriter.save
        *Parser.save *Callback.setup *Strategy.broadcast Strategy.setup_optimizers Fabric.__init__
        _AcceleratorConnector._lazy_init_strategy

        Accelerator.__init__ Accelerator.backward Accelerator.log Accelerator.save* DataLoaderShard.__iter__
        DataLoaderDispatcher.__iter__ AcceleratedScheduler.step

        torchtitan.distributed.utils.init_distributed *Trainer.train *Trainer.should_continue_training
        *Trainer.batch_generator CheckpointManager.load CheckpointManager.save *Validator.validate
    """,
)
DRILL = _feature(
    "drill",
    "Records the steps that `distroml drill` compares, and kills a rank at the chosen one.",
    needs="steps",
    observes="Module.train _BaseDataLoaderIter.__init__",
    steers="optimizer-step torch.autograd.backward Optimizer.add_param_group",
)
