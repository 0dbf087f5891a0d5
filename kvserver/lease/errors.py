"""Internal lease errors, which have no equivalent in etcd's API."""

from kvserver.errors import Code, RequestError


class NotPrimary(RequestError):
    """A lease's deadline was requested from a member that isn't the leader (spec/wire-api.md
    §5.3)."""

    code = Code.UNKNOWN
    message = "not a primary lessor"
