"""A careless gateway: it takes every id that it can get, and saves until a save is refused, whatever its heartbeats say.

Arguments: URL TOKEN NAME IDS. It prints one line of JSON for each take and each save that has a definite answer.
"""

import http.client
import json
import os
import sys
import threading
import time

url, token, name, ids = sys.argv[1:]
local = threading.local()
life = None


def send(method, path, body=None, headers=()):
    while True:
        try:
            if not getattr(local, "connection", None):
                local.connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=15)
            local.connection.request(method, path, body, {"Authorization": f"Bearer {token}", **dict(headers)})
            answer = local.connection.getresponse()
            text = answer.read()
            if answer.status < 500:
                return answer, json.loads(text or "{}")
        except (OSError, http.client.HTTPException):
            local.connection = None
        time.sleep(0.1)


def note(**line):
    os.write(1, json.dumps(line).encode() + b"\n")


def work(device):
    path = f"/v1/register/devices/{device}"
    while True:
        answer, state = send("POST", f"{path}?as={life}") if life else (None, None)
        if answer is None or answer.status != 200:
            time.sleep(0.2)
            continue
        fence, count = int(answer.headers["Ringfort-Fence"]), state.get("count", 0)
        note(op="take", id=device, fence=fence, count=count)
        while answer.status == 200:
            count += 1
            body = json.dumps({"by": name, "fence": fence, "count": count})
            answer, told = send("PUT", path, body, {"Ringfort-Fence": fence, "If-Match": answer.headers["ETag"]})
            note(op="save", id=device, fence=fence, count=count, status=answer.status, body=body, kept=told.get("kept"))


for device in range(int(ids)):
    threading.Thread(target=work, args=(device,), daemon=True).start()
while True:
    life = send("PUT", f"/v1/programs/{name}", json.dumps({"life": life, "patience": "3s"}))[1].get("life")
    time.sleep(0.5)
