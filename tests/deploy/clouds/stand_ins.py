"""Stand-ins for what start-up scripts and the provider ask of GCP and Azure, following the references of their APIs.

Each serves metadata, storage and machines at one address.
"""

import base64
import json
import re
import threading
from urllib.parse import parse_qsl, urlsplit

from tests.node.notices.stand_in import Metadata

PAGE = 2


class StandIn:
    """``objects`` is the setup bucket, and ``machines`` has what the API would return for each."""

    def __init__(self, cloud):
        self.metadata, self.objects, self.machines = Metadata(cloud), {}, {}
        self.url, self.requests = "", []
        self.faults = {}
        """For a method and a part of a path, the response to give instead."""
        self.once = {}
        """For the end of a path, the response to give the next time."""
        self.late_error = None
        """The code with which a creation fails after it was accepted."""
        self._lock = threading.Lock()

    def __call__(self, request):
        with self._lock:
            self.requests.append(request)
            for (method, part), response in self.faults.items():
                if method == request.method and part in request.path:
                    return response
            if end := next(filter(request.path.endswith, self.once), None):
                return self.once.pop(end)
            url = urlsplit(request.path)
            return self.answer(request, url.path, dict(parse_qsl(url.query)))

    def page(self, start):
        names = sorted(self.machines)
        start = int(start)
        return names[start : start + PAGE], start + PAGE if start + PAGE < len(names) else None


class Gcp(StandIn):
    def __init__(self):
        super().__init__("gcp")
        token = "/computeMetadata/v1/instance/service-accounts/default/token"
        self.metadata.answers[token] = {"access_token": "dummy-token", "expires_in": 3599}

    def set_address(self, address):
        self.metadata.answers["/computeMetadata/v1/instance/network-interfaces/0/ip"] = address

    def script_of(self, machine):
        return next(
            i["value"] for i in machine["metadata"]["items"] if i["key"] == "startup-script"
        )

    def add(self, name, tags):
        self.machines[f"zones/west1-b/instances/{name}"] = {
            "name": name,
            "labels": tags,
            "status": "RUNNING",
        }

    def answer(self, request, path, query):
        if path.startswith("/computeMetadata/"):
            return self.metadata(request)
        if request.headers["Authorization"] != "Bearer dummy-token":
            return 401, {"error": {"code": 401}}
        if not (found := re.fullmatch(r"/compute/v1/projects/[\w-]+/(.*)", path)):
            return self.objects.get(path.split("/", 2)[2], (404, "NoSuchKey"))
        match request.method, found[1].split("/"):
            case "GET", ["zones", _, "instances"]:
                return self._list(found[1], query)
            case "POST", ["zones", _, "instances"] if query["sourceInstanceTemplate"]:
                return self._insert(found[1], json.loads(request.body))
            case "GET", ["zones", _, "operations", name]:
                errors = {"errors": [{"code": self.late_error, "message": "Try another zone."}]}
                return {"name": name, "status": "DONE"} | (
                    {"error": errors} if self.late_error else {}
                )
            case "DELETE", ["zones", _, "instances", _] if self.machines.pop(found[1], None):
                return {"name": "operation-2", "status": "RUNNING"}
        return self.refusal(404, "notFound")

    def refusal(self, status, reason, message="Refused."):
        return status, {"error": {"errors": [{"reason": reason}], "message": message}}

    def _insert(self, place, body):
        if not re.fullmatch(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?", body["name"]):
            return self.refusal(400, "invalid")
        if (path := f"{place}/{body['name']}") in self.machines:
            return self.refusal(409, "alreadyExists")
        if not self.late_error:
            self.machines[path] = body | {"status": "PROVISIONING"}
        return {"name": "operation-1", "status": "RUNNING"}

    def _list(self, place, query):
        paths, more = self.page(query.get("pageToken", 0))
        items = [self.machines[path] for path in paths if path.startswith(place)]
        return ({"items": items} if items else {}) | ({"nextPageToken": str(more)} if more else {})


class Azure(StandIn):
    def __init__(self):
        super().__init__("azure")

    def set_address(self, address):
        path = "/metadata/instance/network/interface/0/ipv4/ipAddress/0/privateIpAddress"
        self.metadata.answers[f"{path}?api-version=2021-02-01&format=text"] = address

    def script_of(self, machine):
        return base64.b64decode(machine["properties"]["osProfile"]["customData"]).decode()

    def add(self, name, tags):
        properties = {"provisioningState": "Succeeded"}
        self.machines[name] = {"name": name, "tags": tags, "properties": properties}

    def answer(self, request, path, query):
        if path == "/metadata/identity/oauth2/token" and request.headers["Metadata"] == "true":
            if "client_id" not in query:
                return 400, {"error_description": "Multiple user assigned identities exist"}
            return {"access_token": f"dummy-token-{query['resource']}"}
        if path.startswith("/metadata/"):
            return self.metadata(request)
        found = re.fullmatch(r"/subscriptions/.*/Microsoft.Compute/virtualMachines/?(.*)", path)
        audience = f"{self.url}/" if found else "https://storage.azure.com/"
        if request.headers["Authorization"] != f"Bearer dummy-token-{audience}":
            return self.refusal(401, "InvalidAuthenticationTokenAudience")
        if not found:
            if not request.headers["x-ms-version"]:
                return 403, "AuthenticationFailed"
            return self.objects.get(path[1:], (404, "BlobNotFound"))
        if "api-version" not in query:
            return self.refusal(400, "MissingApiVersionParameter")
        return self._machine(request, found[1]) if found[1] else self._list(path, query)

    def refusal(self, status, code, message="Refused."):
        return status, {"error": {"code": code, "message": message}}

    def _machine(self, request, name):
        if request.method == "PUT":
            if name in self.machines and request.headers["If-None-Match"] == "*":
                return self.refusal(412, "PreconditionFailed")
            self.machines[name] = json.loads(request.body) | {"name": name}
            self.machines[name]["properties"]["provisioningState"] = "Creating"
            return 201, self.machines[name]
        if request.method == "DELETE":
            return (202 if self.machines.pop(name, None) else 204), ""
        if name not in self.machines:
            return self.refusal(404, "ResourceNotFound")
        ending = f"failed/{self.late_error}" if self.late_error else "succeeded"
        self.machines[name]["properties"] |= {
            "provisioningState": "Failed" if self.late_error else "Succeeded",
            "instanceView": {
                "statuses": [
                    {"code": f"ProvisioningState/{ending}", "message": "Try another zone."}
                ]
            },
        }
        return self.machines[name]

    def _list(self, path, query):
        names, more = self.page(query.get("$skiptoken", 0))
        link = f"{self.url}{path}?api-version={query['api-version']}&$skiptoken={more}"
        return {"value": [self.machines[one] for one in names], "nextLink": link if more else None}


STAND_INS = {"gcp": Gcp, "azure": Azure}
DUMMY_CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
}
