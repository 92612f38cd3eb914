"""Entry point of the cloud provider, for use as a voter's ``--provider-command``.

Usage: ``python -m distroml.deploy.clouds --config FILE ACTION``.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

import msgspec

from distroml.common.decoders import decode_json
from distroml.deploy.clouds import calls
from distroml.deploy.clouds.aws import Aws, AwsSettings
from distroml.deploy.clouds.azure import Azure, AzureSettings
from distroml.deploy.clouds.gcp import Gcp, GcpSettings
from distroml.errors import ConfigError
from distroml.model.nodes.provider_calls import Action, Answer, Call

Settings = AwsSettings | GcpSettings | AzureSettings


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m distroml.deploy.clouds",
        description="Create and terminate pool hosts. Reads the leader's request from standard input.",
        allow_abbrev=False,
    )
    parser.add_argument("--config", required=True, type=Path, help="cloud.json, from Terraform")
    parser.add_argument("action", choices=get_args(Action))
    args = parser.parse_args(argv)
    try:
        answer = _serve(_settings_in(args.config), _call_for(args.action))
    except ConfigError as error:
        _warn(error.detail)
        return 2
    except calls.CloudRequestFailed as error:
        _warn(str(error))
        return 1
    print(msgspec.json.encode(answer).decode())
    return 0


def _serve(settings: Settings, call: Call) -> Answer:
    calls.check(call, settings.cluster_id)
    cloud: calls.Cloud
    match settings:
        case AwsSettings():
            cloud = Aws(settings, call.pool.name)
        case GcpSettings():
            cloud = Gcp(settings, call.pool.name)
        case AzureSettings():
            cloud = Azure(settings, call.pool.name)
    return calls.answer(call, cloud, _warn)


def _settings_in(file: Path) -> Settings:
    try:
        settings: Settings = decode_json(file.read_bytes(), type=Settings)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"--config {file} cannot be used: {error}. 'distroml-setup again' fetches it."
        ) from None
    return settings


def _call_for(action: str) -> Call:
    """Parse the leader's call from standard input, and check that it is for ``action``."""
    try:
        call = decode_json(sys.stdin.read(), type=Call)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise ConfigError(f"standard input is not a call of the leader: {error}.") from None
    if call.action != action:
        raise ConfigError(f"the argument is '{action}', but the call is for '{call.action}'.")
    return call


def _warn(text: str) -> None:
    print(text, file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
