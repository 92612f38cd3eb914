"""The schema tells a form what the checks of a specification accept."""

from __future__ import annotations

from tests.http.node import Api


async def test_fields_have_their_scope_and_choices(api: Api) -> None:
    schemas = (await api.get("/openapi.json")).json["components"]["schemas"]
    spec, resources = schemas["JobSpec"]["properties"], schemas["Resources"]["properties"]
    scopes = [resources[name]["x-scope"] for name in ("workers", "spares", "nodes")]
    assert scopes == ["both", "both", "scripts"]
    assert spec["precision"]["x-scope"] == "adapters"
    assert spec["dataset"]["x-scope"] == "both"
    assert spec["precision"]["x-choices"] == ["fp32", "bf16", "fp16"]
    assert "lora_only" in schemas["Lora"]["properties"]["bias"]["x-choices"]
    assert "mlp" in spec["model"]["examples"]
    assert "x-choices" not in spec["model"]
