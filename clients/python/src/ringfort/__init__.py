"""Client for Ringfort. Begin with `Client`."""

from .app import AppResponse
from .cache import Cache
from .client import Client, Document
from .errors import ConditionFailed, Error, Fenced, HeldByOther, Refused, Siblings, Unavailable, UnknownOutcome
from .files import FileInfo
from .held import Held
from .presence import Presence, Present
from .program import Program, Run
from .values import Entry
from .watch import Event

__all__ = [
    "AppResponse",
    "Cache",
    "Client",
    "ConditionFailed",
    "Document",
    "Entry",
    "Error",
    "Event",
    "Fenced",
    "FileInfo",
    "Held",
    "HeldByOther",
    "Presence",
    "Present",
    "Program",
    "Refused",
    "Run",
    "Siblings",
    "Unavailable",
    "UnknownOutcome",
]
