"""A record has no secrets, and keeps the words that only sound like them."""

import pytest

from distroml.cli.report.record.secrets import without_arguments
from distroml.security.secret_values import Secrets, values_in

LONG = "Zm9vYmFy0123456789abcdefghij"


def test_the_values_of_secret_looking_variables_and_arguments_are_found():
    variables = {
        "HF_TOKEN": "variable",
        "PGPASSWORD": "joined",
        "DATABASE_URL": "postgres://me:in-a-url@db/x",
        "PWD": "/home/me",
        "TOKENIZER": "gpt2-large",
        "KEY_FILE": "/etc/key",
        "SHORT_SECRET": "1",
    }
    arguments = [
        *["--api-key", "separate", "--hubToken=attached", "wandb.api_key=of-hydra"],
        *["python x.py --password in-a-shell", '{"secret": "in-json"}'],
        *["--eos_token", "<|endoftext|>", "--text-key", "content", "--max_tokens", "1000000"],
        *["--use_auth_token", "--resume", "--logger.wandb.key", "of-a-section"],
    ]
    assert values_in(variables, arguments) == {
        *("variable", "joined", "in-a-url", "separate", "attached", "of-hydra"),
        *("in-a-shell", "in-json", "of-a-section"),
    }


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        (f"ValueError: bad {LONG}!", "ValueError: bad ***!"),
        (f"cut {LONG[:15]}", "cut ***"),
        (f"cut {LONG[:7]}...", "cut ***..."),
        ("login with hf_" + "aB3" * 11, "login with ***"),
        (f"dml_{'a' * 16}_{'b' * 48}", "***"),
        ("id AKIA" + "A1" * 8, "id ***"),
        ("GET https://me:p@ss@host/x", "GET https://***@host/x"),
        (f"https://h/x?a=1&X-Amz-Signature={'f0' * 16}&b=2", "https://h/x?a=1&X-Amz-Signature=***&b=2"),
        ("sent Bearer abcdefgh12345678", "sent Bearer ***"),
        ("Namespace(lr=0.1, hub_token='abc', x=2)", "Namespace(lr=0.1, hub_token='***', x=2)"),
        ("{'DB_PASSWORD': 'a b'}", "{'DB_PASSWORD': '***'}"),
        ("+ WANDB_API_KEY=abcdef python x.py --password pw", "+ WANDB_API_KEY=*** python x.py --password ***"),
    ],
)  # fmt: skip
def test_secrets_are_masked_by_value_shape_or_name(text, masked):
    assert Secrets([LONG]).within({"lines": [[1, text]]}) == {"lines": [[1, masked]]}


@pytest.mark.parametrize(
    "text",
    [
        "KeyError: 'input_ids'",
        "Missing key: 'model.layers.10.self_attn.q_proj.weight'",
        "login(token=args.token, api_key=os.environ['KEY'])",
        "eos_token='</s>', pad_token_id=50256, mean_token_accuracy: 0.61, loss_per_token=2.5",
        "{'mean_token_accuracy': '0.6123456', 'num_tokens': 1234567}",
        "the forward pass took 3 s in task-0123456789012345678901234",
        f"{LONG[:7]} is another word",
    ],
)
def test_ordinary_output_stays(text):
    assert Secrets([LONG]).within([text]) == [text]


def test_a_private_key_is_masked_over_all_its_lines():
    lines = ["-----BEGIN PRIVATE KEY-----", "MIIEvQIBADANBg", "-----END PRIVATE KEY-----", "next"]
    entries = [{"id": f"1.{at}", "line": line} for at, line in enumerate(lines)]
    assert [entry["line"] for entry in Secrets([]).within(entries)] == ["***", "", "", "next"]


def test_a_secret_does_not_break_the_structure_of_an_answer():
    job = {"status": "RUNNING", "reason": "RUNNING\0"}
    assert Secrets(["RUNNING", "status"]).within(job) == job | {"reason": "***\ufffd"}


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("A=1 python -u train.py --config other.py", "python train.py"),
        ("python -m pkg.train secret", "python -m pkg.train"),
        ("./run.sh other.py", "./run.sh"),
        ("bash -c 'python x.py --key'", "bash"),
    ],
)
def test_a_job_loses_its_arguments_and_environment(command, shown):
    spec = {"script": command, "env": {"A": "1"}, "on_restart": "--resume x", "seed": 3}
    kept = {"script": shown, "env": {}, "on_restart": "", "seed": 3}
    assert without_arguments({"spec": spec}) == {"spec": kept}
