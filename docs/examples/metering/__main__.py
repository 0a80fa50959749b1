"""python -m metering [up [PORT] | check | meters | office], in the directory of the data."""

import logging
import sys
from collections.abc import Callable

from . import check, meters, office, up

ROLES: dict[str, Callable[..., None]] = {
    "up": up.main,
    "check": check.main,
    "meters": meters.main,
    "office": office.main,
}

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s", datefmt="%X")
logging.getLogger("httpx").setLevel(logging.WARNING)
role, *arguments = sys.argv[1:] or ["up"]
if role not in ROLES:
    sys.exit(__doc__)
ROLES[role](*arguments)
