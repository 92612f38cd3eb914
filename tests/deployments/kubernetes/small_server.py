"""As much of Kubernetes' API as the operator's tests need, for machines without a real one.

It has discovery, list, watch, both kinds of patch, versions, generations and finalizers, and holds
the operator to the roles in the manifests.
"""

import contextlib
import json
import re
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jsonpatch

from tests.deployments.kubernetes.api_server import Api
from tests.deployments.kubernetes.manifests import OBJECTS

PATH = re.compile(
    r"/(?:api|apis/(?P<group>[^/]+))/v\w+(?:/namespaces/(?P<namespace>[^/]+))?"
    r"/(?P<plural>\w+)(?:/(?P<name>[^/]+))?(?P<part>/\w+)?"
)
RULES = [r for kind in ("Role", "ClusterRole") for r in OBJECTS[kind, "distroml-operator"]["rules"]]


def _resources(**kinds):
    common = {"singularName": "", "verbs": ["create", "get", "list", "watch", "patch"]}
    return {
        "resources": [
            common | {"name": name, "kind": kind, "namespaced": kind != "Namespace"}
            for name, kind in kinds.items()
        ]
    }


VERSION = {"version": "v1alpha1"}
DISCOVERY = {
    "/api": {"versions": ["v1"]},
    "/api/v1": _resources(events="Event", namespaces="Namespace"),
    "/apis": {
        "groups": [{"name": "distroml.io", "versions": [VERSION], "preferredVersion": VERSION}]
    },
    "/apis/distroml.io/v1alpha1": _resources(trainingjobs="TrainingJob"),
}


def merged(old, change):
    if not isinstance(change, dict):
        return change
    old = old if isinstance(old, dict) else {}
    new = old | {name: merged(old.get(name), value) for name, value in change.items()}
    return {name: value for name, value in new.items() if value is not None}


class Store:
    """Objects by (plural, namespace, name). A resource version is a place in ``changes``."""

    def __init__(self):
        self.objects, self.changes = {}, []
        self.changed, self.closed = threading.Condition(), False

    def list(self, key, _):
        items = [
            one
            for (plural, namespace, _), one in self.objects.items()
            if plural == key[0] and key[1] in ("", namespace)
        ]
        return 200, {"items": items, "metadata": {"resourceVersion": str(len(self.changes))}}

    def get(self, key, _):
        return 200, self.objects[key]

    def create(self, key, body):
        uid = str(uuid.uuid4())
        metadata = {"name": uid, "namespace": key[1], "uid": uid, "generation": 1}
        new = merged({"metadata": metadata}, body)
        return self._put((*key[:2], new["metadata"]["name"]), new, "ADDED")

    def patch(self, key, body):
        old = self.objects[key]
        try:
            new = jsonpatch.apply_patch(old, body) if isinstance(body, list) else merged(old, body)
        except jsonpatch.JsonPatchException:
            return 422, {}
        if new["metadata"]["resourceVersion"] != old["metadata"]["resourceVersion"]:
            return 409, {}
        if new.get("spec") != old.get("spec"):
            new = merged(new, {"metadata": {"generation": old["metadata"]["generation"] + 1}})
        return self._put(key, new, "MODIFIED")

    def delete(self, key, _):
        return self.patch(key, {"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})

    def watch(self, plural, version):
        while not self.closed:
            with self.changed:
                if version == len(self.changes):
                    self.changed.wait(1)
                news, version = self.changes[version:], len(self.changes)
            yield from (event for of, event in news if of == plural)

    def _put(self, key, new, kind):
        version = {"resourceVersion": str(len(self.changes) + 1)}
        new = self.objects[key] = merged(new, {"metadata": version})
        if "deletionTimestamp" in new["metadata"] and not new["metadata"].get("finalizers"):
            del self.objects[key]
            kind = "DELETED"
        self.changes.append((key[0], {"type": kind, "object": new}))
        self.changed.notify_all()
        return 200, new


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        path, _, query = self.path.partition("?")
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        if path in DISCOVERY:
            return self.answer(200, [DISCOVERY[path]])
        group, namespace, plural, name, part = PATH.fullmatch(path).groups("")
        read = "watch" if "watch=true" in query else "get" if name else "list"
        verb = {"GET": read, "POST": "create"}.get(self.command, self.command.lower())
        if not self.allowed(verb, group, plural + part, name):
            return self.answer(403, [{}])
        store, key = self.server.store, (plural, namespace, name)
        if verb == "watch":
            version = int(re.search(r"resourceVersion=(\d+)", query)[1])
            return self.answer(200, store.watch(plural, version))
        with store.changed:
            missing = name and key not in store.objects
            status, document = (404, {}) if missing else getattr(store, verb)(key, body)
        return self.answer(status, [document])

    do_GET = do_POST = do_PATCH = do_DELETE = serve  # noqa: N815

    def allowed(self, verb, group, resource, name):
        return self.headers["Authorization"] != "Bearer operator" or any(
            verb in rule["verbs"]
            and group in rule["apiGroups"]
            and resource in rule["resources"]
            and name in rule.get("resourceNames", [name])
            for rule in RULES
        )

    def answer(self, status, documents):
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            for document in documents:
                self.wfile.write(json.dumps(document).encode() + b"\n")

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def small_server(directory):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.store = Store()
        learners = {"metadata": {"name": "distroml-learner"}, "spec": {"replicas": 1}}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            api = Api(directory, server.server_port)
            api.operator_kubeconfig = api.write_kubeconfig("operator", "operator")
            api("POST", "/apis/apps/v1/namespaces/distroml/statefulsets", learners)
            yield api
        finally:
            server.store.closed = True
            server.shutdown()
