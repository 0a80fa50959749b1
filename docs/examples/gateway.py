"""Counts the messages of each device, with one gateway for a device at a time. See docs/guides/register.md.

pip install httpx
echo dev-4711 | RINGFORT_URL=http://127.0.0.1:7480 RINGFORT_TOKEN=rf_... python gateway.py gate-3 http://10.0.0.4:8000
"""

import os
import sys
import threading
import time
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import httpx

node = httpx.Client(
    base_url=os.environ["RINGFORT_URL"], headers={"Authorization": f"Bearer {os.environ['RINGFORT_TOKEN']}"}, timeout=15
)


def send(method: str, path: str, **options: Any) -> httpx.Response:
    """Repeats a request until it has a definite answer. Takes and saves are safe to repeat."""
    while True:
        try:
            answer = node.request(method, path, **options)
            if answer.status_code < 500:
                return answer if answer.status_code == 409 else answer.raise_for_status()
        except httpx.TransportError:
            pass
        time.sleep(0.5)


@dataclass
class Held:
    fence: str
    etag: str
    messages: int


class Gateway:
    def __init__(self, name: str, url: str) -> None:
        self.name, self.url = name, url
        self.life: str | None = None
        self.held: dict[str, Held] = {}

    def beat(self) -> None:
        while True:
            answer = send("PUT", f"/v1/programs/{self.name}", json={"life": self.life, "url": self.url}).json()
            if "life" in answer:
                self.life = answer["life"]
                return
            # life_over or name_taken: the ids have gone to others, so begin again without them.
            self.life, self.held = None, {}
            time.sleep(1)

    def keep_beating(self) -> None:
        while True:
            time.sleep(3)
            self.beat()

    def handle(self, device: str) -> str:
        path, held, life = f"/v1/register/devices/{quote(device, safe='')}", self.held, self.life
        if life is None:
            return "try again"
        if device not in held:
            taken = send("POST", path, params={"as": life})
            if taken.status_code == 409:
                return f"go to {taken.headers['Ringfort-Holder']}" if taken.json()["code"] == "held" else "try again"
            messages = taken.json()["messages"] if taken.content else 0
            held[device] = Held(taken.headers["Ringfort-Fence"], taken.headers["ETag"], messages)
        it = held[device]
        it.messages += 1
        saved = send(
            "PUT", path, json={"messages": it.messages}, headers={"Ringfort-Fence": it.fence, "If-Match": it.etag}
        )
        if saved.status_code == 409:
            del held[device]
            return "try again"
        it.etag = saved.headers["ETag"]
        return f"message {it.messages}"


if __name__ == "__main__":
    gateway = Gateway(sys.argv[1], sys.argv[2])
    gateway.beat()
    threading.Thread(target=gateway.keep_beating, daemon=True).start()
    for line in sys.stdin:
        print(gateway.handle(line.strip()), flush=True)
