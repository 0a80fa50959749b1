"""Keeps a copy of Ringfort buckets in PostgreSQL. See docs/guides/sinks.md.

pip install standardwebhooks cloudevents 'psycopg[binary]'
SINK_SECRET=whsec_... DATABASE_URL=postgresql:///erp python sink_receiver.py 8000
"""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import psycopg
from cloudevents.core.formats.json import JSONFormat
from standardwebhooks.webhooks import Webhook, WebhookVerificationError

TABLES = """
CREATE TABLE IF NOT EXISTS events (id text PRIMARY KEY, key text, value jsonb, times int NOT NULL DEFAULT 1);
CREATE TABLE IF NOT EXISTS items (bucket text, key text, version text COLLATE "C", value jsonb, PRIMARY KEY (bucket, key));
"""

# Events come in any order and may come twice, so only a higher version replaces an item.
# A deleted item keeps its row with a NULL value: an older put may still arrive.
STORE = """
WITH batch AS (
  SELECT id, bucket, key, version, value::jsonb
  FROM jsonb_to_recordset(%s::jsonb) AS given (id text, bucket text, key text, version text, value text)
), logged AS (
  INSERT INTO events (id, key, value) SELECT id, key, value FROM batch
  ON CONFLICT (id) DO UPDATE SET times = events.times + 1
)
INSERT INTO items
SELECT DISTINCT ON (bucket, key) bucket, key, version, value FROM batch ORDER BY bucket, key, version COLLATE "C" DESC
ON CONFLICT (bucket, key) DO UPDATE SET version = excluded.version, value = excluded.value
WHERE items.version < excluded.version
"""

WEBHOOK = Webhook(os.environ["SINK_SECRET"])


def row_of(member: dict[str, Any]) -> dict[str, Any]:
    event = JSONFormat().read(None, json.dumps(member))
    value = member.get("data_base64", event.get_data())
    return {
        "id": event.get_id(),
        "bucket": event.get_extension("bucket"),
        "key": event.get_subject(),
        "version": event.get_extension("version"),
        "value": json.dumps(value) if event.get_type() == "ringfort.put" else None,
    }


class Receiver(BaseHTTPRequestHandler):
    timeout = 30

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(self.store(body))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def store(self, body: bytes) -> int:
        try:
            sent = WEBHOOK.verify(body, dict(self.headers))
        except WebhookVerificationError:
            return 401
        rows = [row_of(member) for member in (sent if isinstance(sent, list) else [sent])]
        try:
            # The answer follows the commit.
            with psycopg.connect(os.environ["DATABASE_URL"]) as database:
                database.execute(STORE, [json.dumps(rows)])
        except psycopg.DataError:
            return 422  # Ringfort finds the event at fault and parks it.
        except psycopg.Error:
            return 503  # Ringfort tries again.
        return 204


if __name__ == "__main__":
    with psycopg.connect(os.environ["DATABASE_URL"]) as setup:
        setup.execute(TABLES)
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Receiver).serve_forever()
