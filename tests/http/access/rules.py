"""What each caller gets at each route. It is written out and not derived from ``Route.access``, so it is a second opinion.

Each request is valid, and is about the project ``vision`` where it is about any. The outsider is an admin of another
project; read, submit and admin are roles in ``vision``; root is an admin of the cluster.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from distroml.model import trees
from tests.runtime.checkpoint.shards import JOB, RUN
from tests.runtime.storage.blobs.world import tree_with

CALLERS = ("nobody", "outsider", "read", "submit", "admin", "root")
_TABLE = """
                        nobody outsider read submit admin root
submitJob                  401      404  403    201   201  201
listJobs                   401      200  200    200   200  200
getJob                     401      404  200    200   200  200
deleteJob                  401      404  403    202   202  202
stopJob                    401      404  403    202   202  202
pauseJob                   401      404  403    202   202  202
resumeJob                  401      404  403    202   202  202
setPriority                401      404  403    200   200  200
getQueue                   401      200  200    200   200  200
labelJob                   401      404  403    200   200  200
purgeJobs                  401      200  403    200   200  200
listSummaries              401      200  200    200   200  200
getSummary                 401      404  200    200   200  200
getMetrics                 401      404  200    200   200  200
getLogs                    401      404  200    200   200  200
readLogs                   401      404  200    200   200  200
downloadLogs               401      404  200    200   200  200
getIncidents               401      404  200    200   200  200
getTimeline                401      404  200    200   200  200
getStacks                  401      404  200    200   200  200
startExec                  401      404  403    201   201  201
readExecOutput             401      404  403    200   200  200
writeExecInput             401      404  403    200   200  200
endExec                    401      404  403    204   204  204
streamLogs                 401      404  200    200   200  200
streamJob                  401      404  200    200   200  200
streamJobEvents            401      404  200    200   200  200
streamChanges              401      200  200    200   200  200

legacySubmitJob            401      404  403    201   201  201
legacyListJobs             401      200  200    200   200  200
legacyGetJob               401      404  200    200   200  200
legacyDeleteJob            401      404  403    202   202  202
legacyStopJob              401      404  403    202   202  202
legacyPurgeJobs            401      200  403    200   200  200
legacyListSummaries        401      200  200    200   200  200
legacyGetSummary           401      404  200    200   200  200
legacyGetLogs              401      404  200    200   200  200
legacyStreamLogs           401      404  200    200   200  200

searchRuns                 401      200  200    200   200  200
groupRuns                  401      200  200    200   200  200
listRunNames               401      200  200    200   200  200
listViews                  401      200  200    200   200  200
saveView                   401      404  403    200   200  200
removeView                 401      404  403    403   204  204
getRun                     401      404  200    200   200  200
compareRuns                401      404  200    200   200  200

listArchivedRuns           401      200  200    200   200  200
getArchivedRun             401      404  200    200   200  200
getArchivedMetrics         401      404  200    200   200  200
getArchivedIncidents       401      404  200    200   200  200
getArchivedCheckpoints     401      404  200    200   200  200
eraseArchivedRun           401      404  403    403   409  409

getCheckpoints             401      404  200    200   200  200
getCheckpoint              401      404  200    200   200  200
exportCheckpoint           401      404  200    200   200  200
verifyCheckpoint           401      404  403    200   200  200
requestCheckpoint          401      404  403    202   202  202
removeCheckpoint           401      404  403    204   204  204
importCheckpoints          401      403  403    403   403  200
listLeftovers              401      200  200    200   200  200
freeLeftovers              401      404  403    200   200  200

uploadCode                 401      422  403    200   200  200
offerCode                  401      200  403    200   200  200
getCode                    401      404  403    200   200  200
getReplayInputs            401      404  200    200   200  200
listFiles                  401      404  200    200   200  200
getFile                    401      404  200    200   200  200

listDatasets               401      200  200    200   200  200
getDataset                 401      404  200    200   200  200
getDatasetIndex            401      404  200    200   200  200
getDatasetSamples          401      404  200    200   200  200
getDatasetPlacement        401      404  200    200   200  200
getDatasetTask             401      404  200    200   200  200
registerDataset            401      404  403    202   202  202
verifyDataset              401      404  403    202   202  202
prepareDataset             401      404  403    202   202  202
removeDataset              401      404  403    204   204  204

listWebhooks               401      200  200    200   200  200
listDeliveries             401      200  200    200   200  200
addWebhook                 401      404  403    201   201  201
getWebhookSecret           401      404  403    200   200  200
testWebhook                401      404  403    403   202  202
removeWebhook              401      404  403    403   204  204
getAllowedDestinations     401      403  403    403   403  200
allowDestinations          401      403  403    403   403  200

listWorkerGroups           401      200  200    200   200  200
getWorkerGroup             401      404  200    200   200  200
getShards                  401      200  200    200   200  200
registerWorker             401      404  403    200   200  200
sendHeartbeat              401      404  403    200   200  200
waitAtBarrier              401      404  403    200   200  200
agreeOnValue               401      404  403    200   200  200
reportCheckpoint           401      404  403    200   200  200
leaveWorkerGroup           401      404  403    200   200  200
removeWorkerGroup          401      404  403    409   409  409

listProjects               401      200  200    200   200  200
getProject                 401      404  200    200   200  200
getUsage                   401      200  200    200   200  200
createProject              401      403  403    403   403  201
changeProject              401      403  403    403   403  200
removeProject              401      403  403    403   403  409

getSignIn                  200      200  200    200   200  200
beginSignIn                409      409  409    409   409  409
returnFromProvider         303      303  303    303   303  303
finishSignIn               409      409  409    409   409  409
getSession                 200      200  200    200   200  200
signIn                     401      200  200    200   200  200
signInWithTicket           409      409  409    409   409  409
signOut                    204      204  204    204   204  204
whoami                     401      200  200    200   200  200
listTokens                 401      200  403    403   200  200
createToken                401      404  403    403   201  201
revokeToken                401      404  403    403   200  200
listAuditRecords           401      200  403    403   200  200

getCluster                 401      200  200    200   200  200
getClusterWorkers          401      200  200    200   200  200
getClusterResources        401      200  200    200   200  200
getClusterNodes            401      200  200    200   200  200
getNode                    401      200  200    200   200  200
getNodeHistory             401      200  200    200   200  200
removeNode                 401      403  403    403   403  409
getAttention               401      200  200    200   200  200
getClusterGpus             401      200  200    200   200  200
getClusterLeader           401      200  200    200   200  200
getClusterDigest           401      200  200    200   200  200
getVoters                  401      200  200    200   200  200
transferLeadership         401      403  403    403   403  200
getClusterDemand           401      403  403    403   403  200
drainNode                  401      403  403    403   403  200
drainGpu                   401      403  403    403   403  200
finishUpgrade              401      403  403    403   403  200
getForecast                401      403  403    403   403  200
listStorage                401      200  200    200   200  200
getLoose                   401      404  403    200   200  200
copyLoose                  401      404  403    200   200  200
discardLoose               401      404  403    204   204  204
listLooseFiles             401      404  403    200   200  200
getLooseFile               401      404  403    200   200  200
listPools                  401      403  403    403   403  200
getPool                    401      403  403    403   403  200
setPool                    401      403  403    403   403  200
removePool                 401      403  403    403   403  200
addVoter                   401      403  403    403   403  200
removeVoter                401      403  403    403   403  200
getBackup                  401      403  403    403   403  200
getBackupState             401      403  403    403   403  200
getRestoreState            401      403  403    403   403  200
confirmRestore             401      403  403    403   403  204
noteBackup                 401      403  403    403   403  204

getDiagnosis               401      403  403    403   403  200
getPrometheus              401      200  200    200   200  200
getHealth                  200      200  200    200   200  200
getReady                   200      200  200    200   200  200
getOpenapi                 200      200  200    200   200  200
getProblem                 200      200  200    200   200  200
getDashboard               200      200  200    200   200  200
getDashboardFile           200      200  200    200   200  200
"""
STATUSES = {
    name: dict(zip(CALLERS, map(int, statuses), strict=True))
    for name, *statuses in map(str.split, filter(None, _TABLE.splitlines()[2:]))
}


class Sample(Struct, frozen=True):
    """What a valid request has besides the usual parameters of its path."""

    body: Any = None
    query: dict[str, Any] = {}
    path: dict[str, str] = {}


MARKER = "confidential"
"""Is in all that belongs to ``vision``."""
CODE = {"train.py": f"print('{MARKER}')\n".encode(), f"{MARKER}.txt": MARKER.encode()}
CODE_NAME = trees.name_of(trees.encode(tree_with(CODE)))
_VISION = {"project": "vision"}
STORE = "file:///data"
TASK = "job-of-a-task"
_DATASET = Sample(query=_VISION, path={"name": "wiki"})
_WORKER = {"rank": 0, "session": "s"}

SAMPLES = {
    "submitJob": Sample(_VISION),
    "legacySubmitJob": Sample({"world_size": 1, **_VISION}),
    "startExec": Sample({"command": ["ls"]}),
    "setPriority": Sample({"priority": 1}),
    "labelJob": Sample({"tags": {"a": "b"}}),
    "purgeJobs": Sample({"status": "CANCELLED"}),
    "legacyPurgeJobs": Sample({"status": "CANCELLED"}),
    "saveView": Sample({"name": "best", "query": "sort=loss", **_VISION}),
    "removeView": Sample(query={"name": "kept", **_VISION}),
    "compareRuns": Sample({"run_ids": [RUN]}),
    "importCheckpoints": Sample({"store": "local", **_VISION}),
    "freeLeftovers": Sample({"all": True, **_VISION}),
    "offerCode": Sample(tree_with({"guess.py": CODE["train.py"]})),
    "uploadCode": Sample(path={"name": CODE_NAME}),
    "getDataset": _DATASET,
    "getDatasetIndex": _DATASET,
    "getDatasetSamples": _DATASET,
    "getDatasetPlacement": _DATASET,
    "getDatasetTask": Sample(path={"job_id": TASK}),
    "registerDataset": Sample({"name": "fresh", "url": f"{STORE}/fresh", **_VISION}),
    "verifyDataset": _DATASET,
    "prepareDataset": Sample(
        {"as": "clean", "transform": "a:b", "to": f"{STORE}/clean"}, _VISION, _DATASET.path
    ),
    "removeDataset": _DATASET,
    "addWebhook": Sample({"url": "https://hooks.example/", "job_id": JOB}),
    "getWebhookSecret": Sample(_VISION),
    "allowDestinations": Sample({"add": ["other.example"]}),
    "getWorkerGroup": Sample(query=_VISION),
    "getShards": Sample(query={"samples": 10, "shard_size": 2}),
    "registerWorker": Sample({"worker_id": MARKER, "world_size": 1, **_WORKER}, _VISION),
    "sendHeartbeat": Sample(_WORKER, _VISION),
    "waitAtBarrier": Sample({"name": "b", "round": 0, **_WORKER}, _VISION),
    "agreeOnValue": Sample({"name": "a", "round": 0, "value": 1, **_WORKER}, _VISION),
    "reportCheckpoint": Sample(
        {"step": 1, "path": "p", "sha256": "0" * 64, "size_bytes": 1, **_WORKER}, _VISION
    ),
    "leaveWorkerGroup": Sample(_WORKER, _VISION),
    "removeWorkerGroup": Sample(query=_VISION),
    "signInWithTicket": Sample({"ticket": "0" * 12}),
    "finishSignIn": Sample({"state": "s", "code": "c"}),
    "createProject": Sample({"name": "fresh"}),
    "changeProject": Sample({"weight": 2}),
    "createToken": Sample({"name": "ci", "roles": {"vision": "read"}}),
    "transferLeadership": Sample({"node": "a"}),
    "noteBackup": Sample(body={"at": 1.0, "index": 1, "with_files": False}),
    "getPool": Sample(path={"pool": "burst"}),
    "setPool": Sample({"max_hosts": 1, "slots": 1}, path={"pool": "burst"}),
    "removePool": Sample(path={"pool": "burst"}),
    "addVoter": Sample(path={"name": "a"}),
    "removeVoter": Sample(path={"name": "a"}),
    "getNode": Sample(path={"name": "a"}),
    "getNodeHistory": Sample(path={"name": "a"}),
    "removeNode": Sample(path={"name": "a"}),
    "drainNode": Sample(path={"name": "a"}),
    "drainGpu": Sample(path={"name": "a", "gpu": "0"}),
    "getDashboardFile": Sample(path={"name": "index.html"}),
}
