"""run [up [PORT] | round [PORT] | site [PARCELS]]"""

import logging
import signal
import sys
from collections.abc import Callable

from . import check, locker, office, up

ROLES: dict[str, Callable[..., None]] = {
    "up": up.main,
    "site": up.site,
    "round": check.main,
    "locker": locker.main,
    "office": office.main,
}

logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%X")
for number in (signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, signal.default_int_handler)
role, *arguments = sys.argv[1:] or ["up"]
if role not in ROLES:
    sys.exit(__doc__)
try:
    ROLES[role](*arguments)
except KeyboardInterrupt:
    sys.exit(130)
