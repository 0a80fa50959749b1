"""Transfers one file, and prints the peak RSS in MiB: `transfer.py upload|download URL TOKEN PATH`."""

import math
import re
import sys
from pathlib import Path

import ringfort

direction, url, token, path = sys.argv[1:]

with ringfort.Client(url, token, discover=False) as db:
    if direction == "upload":
        db.put_file("file", "large", Path(path))
    else:
        db.download_file("file", "large", path)

# The figure of `getrusage` would include the parent's memory at the time of the fork.
peak_kib = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]
print(math.ceil(int(peak_kib) / 1024))
