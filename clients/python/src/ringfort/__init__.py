"""Client for Ringfort. Begin with `Client`."""

from .client import Client, Document
from .errors import ConditionFailed, Error, Fenced, HeldByOther, Refused, Siblings, Unavailable, UnknownOutcome
from .program import Held, Program, Run
from .values import Entry
from .watch import Cache, Event

__all__ = [
    "Cache",
    "Client",
    "ConditionFailed",
    "Document",
    "Entry",
    "Error",
    "Event",
    "Fenced",
    "Held",
    "HeldByOther",
    "Program",
    "Refused",
    "Run",
    "Siblings",
    "Unavailable",
    "UnknownOutcome",
]
