"""Random commands about accounts, for the property tests of the state machine."""

from __future__ import annotations

from hypothesis import strategies as st

from distroml.model.accounts import Actor, Caller, Role
from distroml.model.commands import accounts as c
from distroml.model.commands.cluster import EraseRun, IdentifyCluster, TransferLeadership

_ID = st.sampled_from(["one", "two", "three"])
_BY = st.none() | st.builds(Actor, name=st.just("researcher"), token_id=_ID)
_TIME = st.sampled_from([1.0, 1e12])
_ROLES = st.dictionaries(st.sampled_from(["*", "default", "vision"]), st.sampled_from(Role))
_CALLER = st.builds(Caller, name=_ID, token_id=_ID, session=_ID, roles=_ROLES, expires_at=_TIME)

ACCOUNT_COMMANDS = st.one_of(
    st.builds(c.InstallAdminToken, token_id=_ID, sha256=_ID, node=_ID, only_first=st.booleans()),
    st.builds(
        c.CreateToken, token_id=_ID, sha256=_ID, name=_ID, roles=_ROLES, expires_at=_TIME, by=_BY
    ),
    st.builds(c.RevokeToken, token_id=_ID, force=st.booleans(), by=_BY),
    st.builds(c.RecordTokenUse, used_at=st.dictionaries(_ID, _TIME)),
    st.builds(c.OpenSession, caller=_CALLER, by=_BY),
    st.builds(c.CloseSession, session=_ID, by=_BY),
    st.builds(IdentifyCluster, uid=_ID),
    st.builds(EraseRun, job_id=_ID, project=_ID, by=_BY),
    st.builds(TransferLeadership, name=_ID, by=_BY),
)
