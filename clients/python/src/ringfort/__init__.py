"""Client for Ringfort. Begin with `Client`."""

from .app import AppResponse
from .cache import Cache
from .client import Client, Document
from .errors import (
    ConditionFailed,
    Error,
    Fenced,
    HeldByOther,
    Refused,
    Siblings,
    TokenError,
    Unavailable,
    UnknownOutcome,
)
from .files import FileInfo
from .held import Held
from .jobs import Job
from .presence import Presence, Present
from .program import Program, Run
from .queues import Counts, DeadJob, PutResult, Queue, WaitingJob
from .values import Entry
from .watch import Event

__all__ = [
    "AppResponse",
    "Cache",
    "Client",
    "ConditionFailed",
    "Counts",
    "DeadJob",
    "Document",
    "Entry",
    "Error",
    "Event",
    "Fenced",
    "FileInfo",
    "Held",
    "HeldByOther",
    "Job",
    "Presence",
    "Present",
    "Program",
    "PutResult",
    "Queue",
    "Refused",
    "Run",
    "Siblings",
    "TokenError",
    "Unavailable",
    "UnknownOutcome",
    "WaitingJob",
]
