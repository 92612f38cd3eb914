"""The ``distroml-node`` process: loads settings, handles signals, and runs each incarnation."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

from distroml.common.host import open_files
from distroml.common.host.orphans import is_first_process, reap_orphans
from distroml.consensus.raft.types import ConsensusError
from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig, load
from distroml.node.config.sources import JSON_FORMATS, early_log_format, unknown_variables
from distroml.node.disaster_recovery.startup import recover
from distroml.node.exits import SHUTDOWN_LIMIT_S, NodeBroken, directory_errors, force_exit_after
from distroml.node.features.ecs.export import EcsExport
from distroml.node.features.ecs.lines import EcsFormatter
from distroml.node.features.gpus import discovery_for, with_slots_for_gpus
from distroml.node.features.json_logs import JsonFormatter, log_as_json, usage_errors_logged
from distroml.node.features.log_lines import LogFormatter
from distroml.node.lifecycle import Node
from distroml.node.registration import Reincarnate
from distroml.runtime.agent.identity import DataDirectory

GC_OBJECTS = 20_000
"""The garbage collector's allocation threshold, raised since concurrent requests far exceed the default of 700."""

_log = logging.getLogger("distroml.node")


async def _serve(
    config: NodeConfig, json_log: JsonFormatter | None = None, export: EcsExport | None = None
) -> None:
    stop = asyncio.Event()

    def ask_to_stop() -> None:
        if not stop.is_set():
            force_exit_after(config.settings.stop_deadline_s or SHUTDOWN_LIMIT_S)
        stop.set()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, ask_to_stop)
    loop.set_exception_handler(open_files.AcceptErrorHandler().handle)
    reaping = loop.create_task(reap_orphans()) if is_first_process() else None
    directory = DataDirectory(
        config.data_dir, name=config.name, cluster_id=config.settings.cluster_id
    )
    at_least = 1
    try:
        directory.claim_store(config.store_dir)
        await asyncio.to_thread(recover, config)
        discovery = discovery_for(config, os.environ)
        config = await with_slots_for_gpus(config, discovery)
        while not stop.is_set():
            try:
                with directory_errors(config):
                    node = Node(config, directory.next_incarnation(at_least), discovery, export)
                if json_log:
                    json_log.state = node.services.state
                await node.run(stop)
            except Reincarnate as again:
                _log.warning("restarting: %s", again)
                at_least = again.at_least
    finally:
        directory.close()
        if reaping is not None:
            reaping.cancel()


def _leave_quietly(number: int, frame: object) -> NoReturn:
    """Handle a signal that arrives before anything has started."""
    sys.exit(0)


def main(argv: Sequence[str] | None = None) -> None:
    """Entry point of ``distroml-node``."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _leave_quietly)
    argv = sys.argv[1:] if argv is None else argv
    json_log = _log_as(early_log_format(argv, os.environ))
    try:
        with usage_errors_logged() if json_log else contextlib.nullcontext():
            config = load(argv, os.environ)
        if json_log := json_log or _log_as(config.settings.log_format):
            json_log.node = config.name
        else:
            _log_as_text(config.name)
        if isinstance(json_log, EcsFormatter):
            json_log.cluster = config.settings.cluster_id
        logging.getLogger().setLevel(config.settings.log_level.upper())
        for warning in unknown_variables(os.environ):
            _log.warning("%s", warning)
        open_files.raise_limit()
        gc.set_threshold(GC_OBJECTS)
        # These record attributes are the most expensive to collect, and no log format shows them.
        logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False
        logging._srcfile = None
        export = EcsExport(config) if config.settings.ecs_log_dir else None
        with export.running() if export else contextlib.nullcontext():
            asyncio.run(_serve(config, json_log, export))
    except ConfigError as error:
        _fail(error.detail, error.exit_code, json_log)
    except (NodeBroken, ConsensusError) as error:
        _fail(str(error), 1, json_log)


def _log_as(log_format: str) -> JsonFormatter | None:
    """Enable JSON or ECS logging and return its formatter, or return None for any other format."""
    if log_format not in JSON_FORMATS:
        return None
    return log_as_json(EcsFormatter() if log_format == "ecs" else None)


def _log_as_text(node: str) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LogFormatter(node))
    logging.basicConfig(handlers=[handler])


def _fail(why: str, exit_code: int, json_log: JsonFormatter | None) -> NoReturn:
    if json_log:
        _log.critical("%s", why)
    else:
        print(f"distroml-node: {why}", file=sys.stderr)
    sys.exit(exit_code)
