"""Once the servers answer: makes the bucket, lets the default project use it, and gives Prometheus a token.

The token comes last and marks that all is done, so later starts leave alone what an admin has changed since.
"""

import sys
import time

from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.session import Session
from volumes import NODES, ORIGINALS, S3_ACCESS_KEY, VOLUMES, give

from distroml.client import Client
from distroml.errors import DistroMLError

BUCKET = "checkpoints"
WAIT_LIMIT_S = 300
RETRY_PAUSE_S = 2


def make_bucket() -> None:
    s3 = Session().create_client(
        "s3",
        endpoint_url="http://s3:8333",
        region_name="us-east-1",
        aws_access_key_id=S3_ACCESS_KEY,
        aws_secret_access_key=(ORIGINALS / "s3-password").read_text(),
        config=Config(connect_timeout=5, retries={"max_attempts": 0}),
    )
    if BUCKET not in (bucket["Name"] for bucket in s3.list_buckets()["Buckets"]):
        s3.create_bucket(Bucket=BUCKET)


def configure_cluster() -> None:
    urls = [f"https://{name}:8101" for name in NODES]
    token = (ORIGINALS / "admin-token").read_text().strip()
    with Client(urls, token=token, ca_file=ORIGINALS / "ca.crt") as client:
        client.change_project("default", stores=[f"s3://{BUCKET}/default"])
        give("prometheus", {"token": client.create_token("prometheus", {"*": "read"})["token"]})


def main() -> None:
    deadline = time.monotonic() + WAIT_LIMIT_S
    while not (VOLUMES / "prometheus" / "token").exists():
        try:
            make_bucket()
            configure_cluster()
        except (BotoCoreError, ClientError, DistroMLError, FileNotFoundError) as error:
            print(f"Not yet: {error}", flush=True)
            if time.monotonic() > deadline:
                sys.exit(f"Gave up after {WAIT_LIMIT_S} s; see 'docker compose logs s3 a b c'.")
            time.sleep(RETRY_PAUSE_S)
    print("The cluster is configured.")


if __name__ == "__main__":
    main()
