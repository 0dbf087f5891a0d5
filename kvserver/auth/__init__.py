"""Users, roles, permissions and tokens (spec/auth.md).

Without clock, disk or network. The store only changes through the log, so all members decide alike.
Each user's permissions are derived from it and computed again when its revision changes. One
function lists what a request requires (`required_permissions`), and one place checks it
(`checker`).
"""

from kvserver.auth.checker import Checker
from kvserver.auth.identity import NOBODY, Identity
from kvserver.auth.method_access import METHOD_ACCESS, MethodAccess
from kvserver.auth.store import AuthStore
from kvserver.auth.token_options import make_tokens
from kvserver.auth.tokens import NoTokens, TokenAhead, Tokens

__all__ = [
    "METHOD_ACCESS",
    "NOBODY",
    "AuthStore",
    "Checker",
    "Identity",
    "MethodAccess",
    "NoTokens",
    "TokenAhead",
    "Tokens",
    "make_tokens",
]
