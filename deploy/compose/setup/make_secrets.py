"""Before the servers start: makes the certificates, token and passwords that are missing, and hands them out."""

import json

from volumes import NODES, ORIGINALS, S3_ACCESS_KEY, give, password

from distroml.security.bootstrap import bootstrap


def main() -> None:
    made = bootstrap(ORIGINALS, {name: [name, "localhost", "127.0.0.1"] for name in NODES})
    authority = {"ca.crt": made.ca.read_text()}
    admin = {**authority, "admin-token": made.admin_token.read_text()}
    s3_credentials = (
        f"[default]\naws_access_key_id = {S3_ACCESS_KEY}\naws_secret_access_key = {password('s3')}"
    )
    for name, pair in made.nodes.items():
        files = {
            "node.key": pair.private_key.read_text(),
            "node.crt": pair.certificate.read_text(),
            "postgres-password": password("postgres"),
            "s3-credentials": s3_credentials,
        }
        give(name, admin | files)
    identity = {
        "name": "distroml",
        "credentials": [{"accessKey": S3_ACCESS_KEY, "secretKey": password("s3")}],
        "actions": ["Admin"],
    }
    give("s3", {"identities.json": json.dumps({"identities": [identity]})})
    give("cli", admin)
    give("grafana", {"password": password("grafana")})
    give("postgres", {"password": password("postgres")})
    give("prometheus", authority)
    print("Certificates and passwords are in place.")


if __name__ == "__main__":
    main()
